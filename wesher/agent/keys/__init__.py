"""Cluster keys and the owner's signed statements, as they travel between members."""
