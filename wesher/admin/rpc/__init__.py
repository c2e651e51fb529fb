"""What a node does when wesher-owner asks it for its facts, or gives it guests or a new identity.

`wesher rpc` runs this on the node, as root. Start at its table of requests, in requests.py."""
