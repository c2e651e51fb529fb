"""`wesher-owner report`: one offline page about the mesh, without a script.

    limits.py      how much one node may contribute
    devices.py     the nodes and guests, and the paths between them
    findings.py    what needs attention
    matrix.py      who can reach what
    usage.py       when each rule was last used
    layout.py      the map
    page.py        the command, which fills page.html and page.css

What a node says only ever becomes escaped text of a bounded length. Ids, classes and coordinates are our own.
"""
