"""The agent's side of its connection to the helper: opening the session, and sending requests.

The agent runs this, without privileges. Start at client.py."""
