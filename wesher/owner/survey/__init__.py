"""Ask the nodes, without changing them. Start at survey.py."""
