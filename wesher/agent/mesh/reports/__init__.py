"""What this node tells other members about itself, and in which format.

The agent runs this, without privileges, and it does no I/O. Start at metadata_format_selection.py."""
