"""What admits a node to a mesh: invitations, tokens and certificates. An owner's private key is never used here.

wesher-owner writes these, and the agent, the launcher and root's commands read them. Start at statements.py."""
