"""Membership by gossip: nodes tell each other which members the mesh has, and which of them are alive.

The protocol is SWIM with Lifeguard, as the Go library memberlist speaks it. Start with `Node` in node.py. The agent
runs this without privileges, and it has no sockets, clock or randomness of its own. It uses these terms:

    gossip        several times a second, each node sends its queued messages to a few random members
    incarnation   a number in all messages about a member, which only that member raises; the highest one wins
    probe         a ping to each member in turn; if it goes unanswered, other members (intermediaries) try too
    suspect       a member that did not answer, and has some seconds left to refute
    refute        to counter a false message about oneself by announcing a higher incarnation
    dead          a member that did not refute in time; users read "failed"
    accuser       the node that reports a member as suspect or dead; a member that leaves is its own accuser
    stream        a TCP connection for one request and its answer
    push/pull     an exchange over a stream: each side sends all members that it knows
    user state    the part of a push/pull that memberlist leaves to the application, for wesher's own messages
    stranger      in a mesh with an owner: whoever has the cluster key, but no valid certificate (door.py)
    cut           a network partition
    live          alive or suspect; a member that is dead or has left is *gone*
    reap          to remove a member from the table, once it has been gone for a while
    hidden        behind NAT or a firewall, so that it can't accept connections; all other nodes are *public*
    detour        an address at which a member is reached, but which it doesn't advertise (address_book.py)
    Go node       a node that runs the Go wesher, and knows nothing but memberlist's protocol
"""
