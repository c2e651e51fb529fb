"""The arguments of `wesher-owner`; wesher/fleet does the work."""
