"""Root's work on the nodes' names: in the hosts file, in the warden's record, and in split DNS."""
