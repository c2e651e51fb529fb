"""The helper: the privileged process that changes tunnels, routes and the hosts file on the agent's behalf.

The agent talks to the network, so the helper assumes that it may be hostile. It accepts eight kinds of request, and
checks each against options that were *pinned* before the agent started. If you are reviewing it, follow a request from
the socket to the kernel:

    server                                  the main loop, which receives the bytes
    protocol                                decodes requests and encodes replies
    monitor                                 checks that a request is allowed now, and dispatches it
    policy, addressing                      decide which of the wanted peers to accept
    certificates, signatures                verify what an owner has signed
    tunnels                                 makes this host match the accepted peers, through:
      wireguard_kernel, wireguard_userspace   WireGuard's peers
      link, routes, netlink                   the address and the routes
      access                                  the nftables sets behind --allow
      hosts                                   the hosts file

The remaining modules support these:

    __main__, configuration, sandbox        startup
    lifetime                                when the helper exits, and whether it unblocks addresses then
    host_networks                           the host's own networks, which peers must stay out of
    blocked_record                          the blocked addresses, saved for the next boot
    service_manager, log                    reporting

`wesher/launcher` prepares this process and then becomes it by exec. Nothing here imports `wesher`.
"""
