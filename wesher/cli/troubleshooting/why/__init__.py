"""`wesher why` and `wesher ping`."""
