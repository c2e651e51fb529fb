"""wesher-connections.service, which keeps the record of who connected. It takes nothing from the agent, and has no say
in what the access rules admit.

    counters.py       the nftables table in which the kernel counts
    reading.py        from counts to entries, with names and rules
    surroundings.py   which nodes, addresses and subnets there were, and when
    timekeeping.py    the age of each day, and changes of the clock
    ledger.py         quotas, gaps, the files and the journal
    service.py        the loop that runs them

admin/connections reads the record.
"""
