"""The wire protocol of memberlist, a Go gossip library: encoding messages to bytes, and decoding them.

The agent runs this, and so do root's commands when they probe a node. It has no sockets, clock or randomness: the
caller passes in bytes, keys and nonces.

Read the modules from the innermost layer outwards:

    limits, errors, messages        sizes, errors, and the messages as values
    structs -> codec                a struct in msgpack; a message, which is a type byte and a struct
    extensions                      wesher's own messages
    lzw -> compression              LZW codes; the compress message around them
    compound                        several messages in one
    keyring                         AES-GCM with the cluster keys
    envelope, knock                 with an owner: a message encrypted for one node; what strangers exchange
    packet, stream                  the layers of a UDP datagram, and of one direction of a TCP connection
    endpoint, timestamps            what the addresses and times in a message mean
    view_query                      a push/pull that only asks

wesher/agent/swim/__init__.py explains the terms of the gossip. "Protocol 1.4" in a docstring means section 1.4 of
docs/internals/memberlist-protocol.md.
"""
