"""The commands that inspect a mesh and find its faults."""
