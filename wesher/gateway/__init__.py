"""Forwarding on a node that is a gateway (subnet router) or serves guests: `wesher gateway` and `wesher guest`."""
