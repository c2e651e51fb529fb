"""The record of who connected, as both `wesher` and `wesher-owner` see it. wesher/recorder writes it."""
