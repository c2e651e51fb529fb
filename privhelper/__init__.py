"""The helper: the process with CAP_NET_ADMIN, which sets peers and addresses and writes the hosts file.

It decides nothing. It carries out the commands of the *warden* (wesher/warden), one at a time, and assumes that the
warden may be hostile. Whatever the warden sends:

    1. Only the mesh's own link changes, and it only gets this node's addresses.
    2. Only the routing of single overlay addresses and of the accepted subnets changes. An overlay address is blocked,
       led into the tunnel, or left alone.
    3. A peer's allowed IPs are one overlay address and accepted subnets. Its endpoint is of a kind that the mesh uses.
    4. In nftables, only the members of the nodes' sets change, unless root has written new rules. The table of the
       access rules only goes after the peers and the key.
    5. In the hosts file, only wesher's lines change. They have valid names in our domains that the operator doesn't
       use, and an address in the overlay net, in an accepted or advertised subnet, or 127.0.0.1.
    6. The WireGuard private key never leaves the helper.

Read the first three modules in this order. Every promise is kept there, or by a fixed value in the message that one of
the next five builds:

    commands                           set peer, set addr, write hosts, and five more
    bounds                             what root has fixed, and the checks against it
    protocol                           the records, and the only code that decodes them

    wireguard_kernel, wireguard_go     the peers; a node loads one of the two
    routing                            the link, its address, routes and routing rules
    access                             the sets of the access rules, and root's new rules
    hosts                              editing the hosts file while resolvers read it

    __main__, sandbox                  the start, and the loop that receives commands
    keeper                             reloading the firewall after a flush, in which the warden has no say
    netlink, rtnetlink                 the kernel's message formats

The helper remembers no peer, route or name: those are in the kernel and in the file. It opens nothing either, because
the launcher (wesher/launcher/helper_process.py) has done that for it. Nothing here imports `wesher`.
"""
