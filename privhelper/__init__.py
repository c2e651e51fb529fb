"""The helper: the privileged process, which changes tunnels, routes and the hosts file for the agent.

It accepts nine kinds of requests, and checks each by rules that were fixed before the agent started. These are the
modules, in the order from a request's bytes to the kernel:

    protocol                                requests and replies as bytes
    monitor                                 which request may come when
    policy, addressing                      which of the wanted peers are accepted
    signatures                              the owner's signatures, and sealed boxes
    tunnels                                 makes this host match the wanted peers
    wireguard_kernel, wireguard_userspace   peers
    link, host_networks, netlink            address and routes, and the networks of this host
    blocked_record                          the blocked addresses, on disk for the next boot
    hosts                                   names
    lifetime                                when the helper ends, and whether closed addresses open then
    server, service_manager, log            the main loop
    __main__, configuration, sandbox        the start

`wesher/launcher` prepares this process, and then becomes it by exec. Nothing here imports `wesher`.
"""
