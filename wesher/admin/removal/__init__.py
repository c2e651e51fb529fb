"""Taking this node out of its mesh, and letting go of the names of others. This runs as root."""
