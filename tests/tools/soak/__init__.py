"""A mesh of real daemons under constant random events. After the events, every detail of it must be correct."""
