"""DNS for guests: the nodes' names come from the hosts file, and all other queries go to this host's resolvers.

Start at server.py, which drops its privileges once it has its sockets. service.py is root's side.

A phone sends every query to its tunnel's DNS server, so whoever answers sees them all and could lie about any name.
That is why this is a process of its own, without privileges, and not part of the agent. It believes only the lines
that the helper has written, so a compromised agent can hide a node's name but, with an owner, cannot forge one.
"""
