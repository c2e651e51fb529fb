"""What a mesh file would change on a fleet, and in which order. Nothing here does I/O. Start at plan.py."""
