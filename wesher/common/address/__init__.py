"""Which of this host's addresses a node binds and advertises.

The launcher makes the first choice, the agent revises it, and root's `wesher check` predicts both. Start at choice.py.
"""
