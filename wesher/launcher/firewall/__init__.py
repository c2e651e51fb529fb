"""The nftables rules that every node has, and how they are made to last."""
