"""The commands that set up a mesh."""
