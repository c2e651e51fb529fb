"""Programs that measure or stress wesher. Run one with `python -m tests.tools.NAME`."""
