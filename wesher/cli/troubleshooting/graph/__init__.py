"""`wesher graph` and its output formats."""
