"""What a node does for guests: running their WireGuard link, and remembering those that are revoked.

`sudo wesher` runs this, as root. Start at link.py."""
