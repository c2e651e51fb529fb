"""Joining and leaving a mesh as an installed service: the token, the settings file and the units."""
