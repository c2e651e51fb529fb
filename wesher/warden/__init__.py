"""The warden: the process that decides which of the agent's requests change tunnels, routes and the hosts file.

It has no capability. It has the helper (privhelper) make each change, and waits for the reply. To the agent and to the
administrator, the two are one service, and *the previous helper* or *the next helper* means such a pair.

The agent talks to the network, so the warden assumes that it may be hostile, and does only what must stay true when the
agent is hostile or absent:

    - only overlay addresses and accepted subnets are routed into tunnels, and never one that the host itself uses
    - a known node's packets go through a tunnel or nowhere, and its name doesn't fall through to the DNS
    - with an owner, only approved nodes get a tunnel, each with its own name, address and access rights

It doesn't promise that tunnels work, or that revocations arrive. Work that is merely useful, such as finding out what
has changed, belongs to the agent. Work that is needed once belongs to `wesher/launcher`, which prepares this process
and then becomes it by exec.

The first tier says what a hostile agent can ask for. If you are reviewing the warden, read these in order:

    protocol           the seven requests, and the only code that decodes them
    options            what the administrator pinned before the agent started
    rules              which peers and names are acceptable, with `addressing` and `owner` for derivation and signatures
    mesh               what each request changes, and the check that runs with or without an agent; `peer_table` is
                       its index
    names              how long a name stays in the hosts file

The second tier carries that out. It sees only values that have passed the rules, and the keys of peers to remove:

    routes, subnet_rules, hosts, record, helper_client

The third doesn't interpret requests, except that `server` looks at their version and operation, and `host_networks`
looks up the route to an endpoint:

    __main__, configuration        startup, with `passed_fds`
    server, schedule, lifetime     the main loop, when it checks the host, and when it exits
    reload                         new access rules from root
    repairs                        undoing other programs' changes
    host_networks, dumps           the host's own networks, which peers must stay out of
    resolvers                      its DNS servers
    service_manager, log           reporting

A bug in any tier can break these promises, but not the helper's. Nothing here imports another part of `wesher`.
"""
