"""What a gateway's rules open besides the gateway under wesher 1.0, which also applies each rule without a destination
to every subnet. `Policy` has only today's meaning, so that is expressed as further, *implied* rules.

The installers run this module with the installed release (dist/release/check-gateway.py). It may therefore only use
what 1.0.0 has too, and only ask `Policy` about rules that have a destination, on which both releases agree.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING

from wesher.common.policy.grants import FromNode, Grant, Target
from wesher.common.policy.policy import Policy
from wesher.common.wording.text import abbreviate_list, shorten

if TYPE_CHECKING:  # 1.0.0 has these in other modules
    from privhelper.bounds import Network
    from wesher.warden.options import AccessRule


def implies_subnets(version: str) -> bool:
    """Return whether this release, such as `1.0.0-7`, is one whose rules imply others."""
    return bool(re.match(r"0\.|1\.0\.", version))


def list_implied(rules: Sequence[AccessRule], subnets: Iterable[Network]) -> list[Grant]:
    """Return the rules that these imply for the `subnets`, apart from those that are written out already."""
    grants = Policy(tuple(rules)).grants if rules else []
    written = Policy.granting(grant for grant in grants if grant.target.destination is not None)

    implied = []
    for subnet in subnets:
        for grant in grants:
            if grant.target.destination is None:
                target = Target(grant.target.ports, subnet)
                names = tuple(name for name in grant.names if not written.allows(FromNode(name), target))
                if names:
                    implied.append(Grant(names, target))
    return implied


def describe_grants(grants: Iterable[Grant]) -> str:
    """Return words such as `port 22 of 192.168.7.0/24 to anna+bob`, for the first few grants."""
    return abbreviate_list([f"{grant.target} to {shorten('+'.join(grant.names), 60)}" for grant in grants], 4)


def locate_consent(implied: Iterable[Grant]) -> str:
    """Return the file that root creates to agree that an upgrade closes exactly these grants. It takes a file, because
    no option or variable gets through the earlier release's trial to the new installer."""
    text = ",".join(sorted(map(str, implied)))
    return f"/run/wesher.close-subnets.{sha256(text.encode()).hexdigest()[:8]}"
