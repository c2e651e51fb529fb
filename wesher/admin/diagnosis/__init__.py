"""The engine behind `wesher why`, `wesher ping` and `wesher status --check`.

These start as root, and drop it before they read from the agent or the network. Start at checkup.py for `status
--check`, and at steps.py for `why`."""
