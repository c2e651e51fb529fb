"""The helper: the process with CAP_NET_ADMIN, which sets peers and addresses and writes the hosts file.

It decides nothing. It carries out the commands of the *warden* (wesher/warden), one at a time, and assumes that the
warden may be hostile. Whatever the warden sends:

    1. Links. Only the mesh's own link changes, and it only gets this node's addresses.
    2. Routes. Only the routing of single overlay addresses and of the accepted subnets changes, and any route through
       the link goes with the link. An overlay address is blocked, routed into the tunnel, or left to the host's routes.
    3. Peers. A peer's allowed IPs are single overlay addresses and accepted subnets. Any endpoint that we give it is of
       a kind that the mesh uses.
    4. The firewall. Only the members of the access rules' sets of nodes change, unless root has written new rules. The
       table of those rules only goes after the peers and the private key.
    5. Names. In the hosts file, only wesher's lines change. They have valid names in the mesh's domains, which the
       operator's lines don't use when they are written, and an address in the overlay net, in an accepted or advertised
       subnet, or 127.0.0.1.
    6. The key. No reply or error contains the WireGuard private key.

Read the modules in this order. The numbers say which promises rest on each:

    commands                           set peer, set addr, write hosts, and five more          1 to 6
    protocol                           their records, and the only code that decodes them
    bounds                             what root has fixed, and the checks against it          1, 2, 3, 5

    wireguard_kernel, wireguard_go     the peers; a node loads one of the two                  3, 4, 6
    routing                            the link, its address, routes and routing rules         1, 2
    access                             the sets of the access rules, and root's new rules      4
    hosts                              editing the hosts file while resolvers read it          5

    __main__, sandbox                  the start, and the loop that receives commands
    keeper                             loading the guard again after a flush
    netlink, rtnetlink                 the kernel's formats, including a few that only the rest of wesher uses

No command depends on a peer, route or name that the helper remembers: those are in the kernel and in the file. Nothing
here imports `wesher`. The code uses these words:

    launcher             wesher/launcher, which opens all our sockets and files, and fixes the bounds from the settings
    operator             the host's administrator, as the author of the other routes and hosts lines
    instance             one mesh on this host. There may be several, each with a link and a helper of its own
    overlay address      a node's address in the mesh. They all lie in the *overlay net*
    accepted subnet      one that this host reaches through a tunnel. For an *advertised* one, it is the gateway
    further name         one that an address has in the hosts file after its *first name*, such as an alias
    guard                the nftables table that keeps the mesh's traffic inside the tunnels. No command touches it
"""
