"""The engine behind `wesher why`, `wesher ping` and `wesher status --check`."""
