"""Parsing and checking mesh.toml, without I/O.

wesher-owner runs this as the user, and `wesher set --file` as root. Start at parser.py."""
