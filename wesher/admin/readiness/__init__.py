"""`wesher check`: test whether wesher could start on this host with these options, without starting it.

This runs as the caller, usually root. Start at checks.py.

Each check looks at one thing that a start depends on, using the same functions as a real start, and reports a fatal
problem with the same message. Checks change nothing, load no kernel module, and don't talk to a running daemon or
helper. Only the probes of --join and --routes send packets.

--helper-socket checks only the agent's start, and --listen only the helper's. With both, as for an installed service,
both are checked. If this user may not start wesher, the checks assume a start by root.
"""
