"""What at least two programs need, with one subject in each package. ARCHITECTURE.md lists them.

Root may run any of it, and the agent feeds some of it with hostile input, so review it with both in mind."""
