"""One module for each of wesher-owner's commands. Each can be interrupted anywhere, and then repeated."""
