"""wesher-connections.service, which keeps the record of who connected. It takes nothing from the agent, and has no say
in what the access rules admit.

    counters.py       the nftables table in which the kernel counts
    reading.py        from counts to entries, with names and rules
    surroundings.py   which nodes, addresses and subnets there were, and when
    timekeeping.py    the age of each day, and changes of the clock
    ledger.py         quotas, gaps, the files and the journal
    guests.py         who is connected to a hub
    service.py        one reading of all these, and the time between two runs
    access.py         what the sandbox has to let it read
    launch.py         prepares the sandbox, and execs the process
    __main__.py       the process and its loop

admin/connections reads the record.
"""
