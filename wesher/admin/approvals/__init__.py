"""What a node's approval means for the commands that rename or remove it. Nothing here signs.

`sudo wesher` runs this, as root. Start at reminders.py."""
