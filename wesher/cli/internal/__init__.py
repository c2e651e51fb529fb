"""The commands that --help leaves out, because only wesher's units, installers and wesher-owner run them."""
