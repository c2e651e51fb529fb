"""Who may reach what on one node, without I/O. Start at policy.py.

    policy.py        `Policy`, which answers every question about access, and from which the kernel's rules are compiled
    grants.py        the terms of those questions: a source, a target, and a grant of the one to the other
    implied.py       what the same rules also open on a gateway that runs wesher 1.0
    digest.py        the hash by which a member without a login reports its rules
    narrowing.py     the part of a change of settings that only takes access away
    exit_filter.py   what an exit node lets its guests reach at the other nodes' public addresses

The syntax of a rule is in common/config/options.py, and all about ports and protocols in common/config/ports.py.
"""
