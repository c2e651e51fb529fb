"""All that the mesh file decides about one node, and how a node gets from one such state to another, without I/O.

config.py      `NodeConfig`, which is the type both of what a node has and of what it should have
narrowing.py   the state in between, in which the node allows only what both of them allow
requests.py    the requests that bring a node from one state to the next
"""
