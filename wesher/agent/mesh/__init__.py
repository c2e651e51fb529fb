"""Decisions about peers, paths, addresses and cluster keys. Nothing here touches a socket, a file or a clock."""
