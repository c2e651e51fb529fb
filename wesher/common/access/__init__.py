"""Reasoning about access rules, without I/O. launcher/wireguard/access_table.py enforces them.

The agent, the gateway, root's commands and wesher-owner run this. Start at rules.py."""
