"""The `wesher` command line: arguments and output. Each heading of `wesher --help` has a package; see main.py."""
