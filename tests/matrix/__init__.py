"""The live matrix: every guide in the documents, crossed with every everyday event, on machines with real systemd.

    guides.py    the setups, each made with the commands that its page prints
    events.py    what happens to a machine: a reboot, a power cut, a new address
    checks.py    what must hold afterwards: it heals, it fails closed, it tells the truth

The other modules are the stage for these three. `sudo dist/test.sh --matrix` runs the rows.
"""
