"""The numbers that a netlink socket needs to talk to netfilter."""

from __future__ import annotations

from typing import Final

NETLINK_NETFILTER: Final = 12
NFTABLES_GROUP: Final = 1 << 6  # NFNLGRP_NFTABLES
