"""The helper: the privileged process that changes tunnels, routes and the hosts file on the agent's behalf.

The agent talks to the network, so the helper assumes that it may be hostile, and does only what must stay true when the
agent is hostile or absent. Work that is merely useful, such as finding out what has changed, belongs to the agent. Work
that is needed once belongs to `wesher/launcher`, which prepares this process and then becomes it by exec.

The first tier says what a hostile agent can ask for. If you are reviewing the helper, read these in order:

    protocol           the seven requests, and the only code that decodes the agent's bytes
    options            what the administrator pinned before the agent started
    rules              which peers and names are acceptable, with `addressing` and `owner` for derivation and signatures
    mesh               what each request changes, and the check that runs with or without an agent; `peer_table` is
                       its index
    names              how long a name stays in the hosts file

The second tier carries that out. It sees only keys, addresses, ports and names that have passed the rules:

    routes, wireguard, access, hosts, record, netlink

The third never looks at what a request contains:

    __main__, configuration, sandbox     startup
    server, schedule, lifetime           the main loop, when it checks the host, and when it exits
    repairs                              undoing other programs' changes
    host_networks, rtnetlink             the host's own networks, which peers must stay out of
    service_manager, log                 reporting

All three tiers hold CAP_NET_ADMIN, so a bug in the other two can break a promise as well. Nothing here imports
`wesher`.
"""
