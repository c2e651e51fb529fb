"""A DNS client for the agent, the commands and the guests' name server. Start at contacts.py.

Root only needs files.py. The other modules load dnspython, which takes 3 MB, so import them on demand.
"""
