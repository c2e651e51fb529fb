"""The `wesher` command line: arguments and output. Most files are named after their command."""
