"""wesher-owner, which manages a mesh over ssh from one file. wesher/cli/owner has its arguments.

    rpc/protocol.py    what it asks the nodes, and what they answer
    rpc/key_proof.py   how a node shows that a new key is its own
    terminal.py    everything that the user sees or types
    local/         this computer: the owner's key, the mesh file, and what the user has reviewed of it
    remote/        the hosts: logging in, becoming root, and asking many at once
    commands/      one module for each procedure

Two parties may be hostile. A node contributes nothing but its own public keys to what is signed, and its text is shown
only under its name. Whoever can commit to the mesh file can change settings, which a plan shows, but gets no login,
password or signature before the user has run `trust`.

This runs on macOS too, so nothing here may import what needs Linux.
"""
