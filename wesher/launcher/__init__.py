"""The launcher, which does the privileged setup for a start and then execs the helper or the agent.

It never reads from the network.
"""
