"""`wesher-owner why`: follow one connection from a device to a service, and name the first step that is broken.

The nodes on the path take the steps of `wesher why` (wesher/admin/diagnosis), and this package adds those that need the
mesh file. Start at walk.py."""
