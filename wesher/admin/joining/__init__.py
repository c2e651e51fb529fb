"""Joining and leaving a mesh as an installed service: the checks, the settings file and the units.

`sudo wesher` runs this, as root. Start at join.py, or at invitation.py for the other end."""
