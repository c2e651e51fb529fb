"""This computer: the owner's key, the mesh file, and what the user has reviewed of it.

wesher-owner runs this, as the user. Start at project.py."""
