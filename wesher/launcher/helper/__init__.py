"""Starting the helper and the warden, handing over from the previous pair, and giving them new rules."""
