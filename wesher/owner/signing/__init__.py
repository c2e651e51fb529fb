"""What an owner may sign, and the record of it. local/key.py does the signing.

wesher-owner runs this, as the user. Start at ledger.py."""
