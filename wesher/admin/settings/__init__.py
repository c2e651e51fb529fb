"""`wesher set`: validate a change to the settings, try it on the running node, and roll it back if it does harm.

`sudo wesher` runs this, as root. Start at planning.py, and then read trial.py."""
