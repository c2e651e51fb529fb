"""The mesh as a survey has found it. Nothing here does I/O. Start at fleet.py."""
