"""The launcher, which does the privileged setup for a start and then execs the helper or the agent.

It runs as root or with CAP_NET_ADMIN, except in the agent's own service, and never reads from the network. Start at
launch.py, at helper_service.py for a separate helper, or at units.py for what the other systemd units do.
"""
