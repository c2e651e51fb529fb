"""The `wesher` command line: arguments and output. wesher/admin, wesher/launcher and wesher/gateway do the work.

This runs as the caller, usually root. Start at main.py, whose table gives each heading of `wesher --help` a package."""
