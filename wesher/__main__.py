"""`python -m wesher` does the same as the command `wesher`."""

from wesher.cli.main import main

main()
