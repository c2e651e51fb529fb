"""`wesher graph` and its output formats. It drops root before it reads the agent's answer. Start at model.py."""
