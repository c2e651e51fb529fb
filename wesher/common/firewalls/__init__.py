"""Reasoning about other programs' firewalls, without I/O. gateway/foreign_tables.py fetches their rules.

The gateway, root's commands and wesher-owner run this. Start at foreign_rules.py."""
