"""The helper: the privileged process that changes tunnels, routes and the hosts file on the agent's behalf.

It accepts eight kinds of request, and checks each against rules that were fixed before the agent started. A request
passes through these modules on its way from the socket to the kernel:

    server                                  the main loop, which receives the bytes
    protocol                                decodes requests and encodes replies
    monitor                                 which request may come when, and what it does
    policy, addressing                      which of the wanted peers are accepted
    certificates, signatures                what an owner signs, and how
    tunnels                                 makes this host match the accepted peers, through:
      wireguard_kernel, wireguard_userspace   peers
      link, routes, netlink                   the address and the routes
      hosts                                   names

The others support them:

    __main__, configuration, sandbox        startup
    lifetime                                when the helper exits, and whether it unblocks addresses then
    host_networks                           the host's own networks, which peers must stay out of
    blocked_record                          the blocked addresses, saved for the next boot
    service_manager, log                    reporting

`wesher/launcher` prepares this process and then becomes it by exec. Nothing here imports `wesher`.
"""
