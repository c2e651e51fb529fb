"""The keys that a node starts with, and the name that goes with its node key."""
