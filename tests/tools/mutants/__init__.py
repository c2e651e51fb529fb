"""Mutation tests: change each rule in small ways, and look for a test that notices. See `python -m tests.tools.mutants
--help`."""
