"""The procedures behind wesher-owner's commands. Each can be interrupted anywhere, and then repeated.

wesher-owner runs this, as the user. Start at rollout.py."""
