"""The procedures of wesher-owner. Each can be interrupted anywhere, and then repeated."""
