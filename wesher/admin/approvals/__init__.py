"""Signing for a mesh with the owner's SSH key."""
