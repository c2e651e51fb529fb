"""wesher-owner, which manages a mesh over ssh from one file, and is the only program that uses an owner's key.

It runs as an ordinary user, on their own computer, and no other program imports it. Start at main.py. A survey gives a
`Fleet`, `diff` compares that with the mesh file to give a `Plan`, and a `Rollout` carries the plan out. Each package
imports only from those below it:

    commands/      one module for each command
    rollout/       changing the nodes
    survey/        asking the nodes
    views/         a fleet or a plan as words, tables, JSON and HTML
    changes/       what a mesh file would change, without I/O
    fleet/         the mesh as a survey has found it, without I/O
    local/         this computer: the owner's key, the mesh file, and what the user has reviewed of it
    remote/        the hosts: logging in, becoming root, and asking many at once (common/rpc has the messages)
    signing/       what an owner may sign, and the record of it
    terminal.py    everything that the user sees or types

Two parties may be hostile. A node contributes nothing but its own public keys to what is signed, and its text is shown
only under its name. Whoever can commit to the mesh file can change settings, which a plan shows, but gets no login,
password, signature or guest before the user has run `trust`.

This runs on macOS too, so nothing here may import what needs Linux.
"""
