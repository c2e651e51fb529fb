"""`.ci/run`. parts.py says what runs, and runner.py runs it.

This starts before there is a virtual environment, so it only uses the standard library.
"""
