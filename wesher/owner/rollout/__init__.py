"""Change the nodes. Start at rollout.py, which carries out a plan."""
