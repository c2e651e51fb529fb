"""`wesher set`: checking a change of the settings, trying it on the running node, and taking it back."""
