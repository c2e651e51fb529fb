"""How long a name stays in the hosts file. Programs connect by name, and once a line is gone they ask the DNS instead,
and talk to whatever it answers, unencrypted. So a name is *held* after its node has lost its tunnel, until:

    - an owner revokes the node or its token
    - it has been without a tunnel for as long as HELD_FOR_S says
    - more than --max-peers names are held; approved nodes stay first, and then the most recent
    - root releases it, by erasing its line in the record
    - another node takes its name or its address (but see `is_reserved`), or the address is unblocked
    - the agent reports the node as forgotten, which counts only in a mesh without an owner (`Mesh.drop_peer`)

To *release* a name is to forget it, so that the next write removes its line. `Names` keeps track of names in five
places:

    entries          the names by address, both those of peers and the held ones. The other four follow from this
    _address_of      the reverse index, from the name in the hosts file, in lower case, to the address
    the record       a line on disk for each entry, from which the next helper restores `entries`
    the hosts file   a line for each entry whose name is acceptable and not taken, and possibly one for this node
    report           the entries that are held or have been refused a line, for the agent

`entries` and `_address_of` are always exact inverses, so an address has at most one name, and a name at most one
address, whatever its case. The other three lag behind: the record matches `entries` after a successful `save`, and the
hosts file and `report` do after a successful `write`. The exception is `vacate`, which disables a line at once.

*Further names* are root's aliases, and the names with the extra suffix. They have lines of their own but no state:
each `write` derives them from `entries`, so they come and go with the name of their node.
"""

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from enum import StrEnum, auto
from ipaddress import ip_address
from typing import TYPE_CHECKING, Final, NamedTuple

from privhelper.bounds import LOOPBACK, Address
from wesher.warden import rules
from wesher.warden.options import Alias, Pinned
from wesher.warden.owner import get_token_prefix_length, list_revocable_keys
from wesher.warden.protocol import NAME, Peer
from wesher.warden.rules import HostsVerdict

if TYPE_CHECKING:  # not at run time, so that this module imports nothing that does I/O
    from wesher.warden.hosts import ManagedHosts
    from wesher.warden.record import Record


class Admission(StrEnum):
    """How a node got into the mesh, with the most trusted first."""

    APPROVED = auto()  # an owner has signed its certificate
    UNSIGNED = auto()  # it needs none
    TOKEN = auto()  # a token has signed it. Such nodes come and go, and the cloud reuses their names


HELD_FOR_S: Final = {Admission.APPROVED: 3 * 86400.0, Admission.UNSIGNED: 3 * 86400.0, Admission.TOKEN: 600.0}


class Entry(NamedTuple):
    """The name of the node that has an address, or had it."""

    name: str  # the node's
    admission: Admission
    keys: tuple[bytes, ...]  # its public key, and that of its token if it has one
    hosts_name: str  # the name as it appears in the hosts file, with any suffix
    verdict: HostsVerdict  # on the name by itself, whatever else is in the hosts file
    line: str  # in the record

    def encode_report(self, verdict: HostsVerdict) -> bytes:
        """Return the NAME record that tells the agent the `verdict` on this name."""
        return NAME.pack(self.keys[0], self.name.encode("ascii"), verdict)


class Names:
    """At most one name for each address that has or had a tunnel. `hosts` is None if there is no file to write, and
    the names then only reserve their addresses."""

    def __init__(self, pinned: Pinned, hosts: "ManagedHosts | None", record: "Record") -> None:
        self.hosts = hosts
        self.entries: dict[Address, Entry] = {}
        self.report = b""  # for Topic.NAMES
        self._pinned = pinned
        self._record = record
        self._address_of: dict[str, Address] = {}  # by hosts name, in lower case
        self.set_aliases(pinned.aliases)

        for line in sorted(filter(str.isascii, record.saved)):
            with suppress(ValueError):  # a damaged line
                self._restore(line)

    def set_aliases(self, aliases: Iterable[Alias]) -> None:
        """Replace the aliases, as of the next `write`."""
        self._aliases = {alias.name: alias for alias in aliases}
        self._aliases_of: dict[str, list[str]] = {}  # their hosts names, by the name of their node
        for alias in self._aliases.values():
            self._aliases_of.setdefault(alias.node, []).extend(self._spell(alias.name))

    def is_reserved(self, address: Address, peer: Peer | None = None) -> bool:
        """Return whether `address` has a name that is protected from `peer`, or from this node if `peer` is None."""
        entry = self.entries.get(address)
        if entry is None or not self._is_protected(entry):
            return False
        if peer is None:  # this node shows us no certificate
            return True
        return not self._may_replace_protected(peer, entry)

    def _is_protected(self, entry: Entry) -> bool:
        """Return whether the name came with a certificate, and still needs one under the current options.

        Without protection, the agent could release such a name, and hand its traffic to an accomplice.
        """
        return entry.admission is not Admission.UNSIGNED and rules.needs_certificate(self._pinned, entry.name)

    def _may_replace_protected(self, peer: Peer, entry: Entry) -> bool:
        """Return whether `peer` may replace the protected name in `entry`. That depends on how both were admitted."""
        if not rules.needs_certificate(self._pinned, peer.name):  # it was admitted without one
            return False
        if rules.is_approved(self._pinned, peer):
            return True

        # A token has admitted `peer`. The only approved name that it may replace is its own.
        if entry.admission is Admission.APPROVED:
            return entry.name == peer.name

        # Tokens have admitted both. `peer` may replace any name that starts with its own token's prefix.
        token_prefix = peer.name[: get_token_prefix_length(peer)]
        return entry.name.lower().startswith(token_prefix.lower())

    def can_vacate(self, address: Address, *, except_for: str = "") -> bool:
        """Return whether `vacate` could remove every name but `except_for` from `address`.

        That is in doubt only after the hosts file has been replaced. The new file is probably a copy of ours, and we
        can't change it. So if our file has another name for the address, that name stays until the next helper starts.
        """
        if self.hosts is None or not self.hosts.is_replaced():
            return True
        other_lines = list(self.hosts.find_lines(address, except_for=self._list_hosts_names(except_for)))
        return not other_lines

    def vacate(self, address: Address, *, except_for: str = "") -> bool:
        """Remove from `address` every name but those of the node `except_for`, and return whether there may be one.

        Call this before a node gets the address. The hosts file changes at once, because the agent may never send
        WRITE_HOSTS. Without a hosts file, nothing happens, so any entry goes on reserving the address.
        """
        entry = self.entries.get(address)
        has_same_name = entry is not None and entry.name == except_for
        if self.hosts is None or has_same_name:
            return False

        self.release(address)
        with suppress(OSError):  # a broken hosts file must not stop the tunnels
            self.hosts.disable(address, except_for=self._list_hosts_names(except_for))
        return True

    def claim(self, peer: Peer) -> None:
        """Give the accepted `peer` its name, in place of any entry with the same address or hosts name.

        A *hosts name* is a node's name as it appears in the hosts file, with any suffix. Nothing changes in the three
        cases that are numbered below.
        """
        hosts_name = rules.add_suffix(self._pinned, peer.name)
        former_address = self._address_of.get(hosts_name.lower())
        former_entry = None
        if former_address is not None:
            former_entry = self.entries[former_address]

        # 1. The agent has asked us not to write a new name yet.
        has_name_already = former_entry is not None and former_entry.name == peer.name
        if peer.is_name_deferred and not has_name_already:
            return

        # 2. The former entry came with a certificate, and `peer` lacks the right to replace it. The entry may be
        # another node's, because `db`, `DB` and `db.suffix` count as the same hosts name.
        if former_address is not None and self.is_reserved(former_address, peer):
            return

        # 3. A token would replace an owner's approval. This call checks for that before it adds the entry.
        self._add_with_admission(peer, former_entry)

    def _add_with_admission(self, peer: Peer, former_entry: Entry | None) -> None:
        """Add an entry that says how `peer` was admitted, unless a token would replace an owner's approval."""
        if not rules.needs_certificate(self._pinned, peer.name):
            # Any certificate that this peer shows may be invalid. So record only the peer's own key, and no token's.
            self._add(peer.overlay_addr, peer.name, Admission.UNSIGNED, peer.public_key)
            return

        keys = list_revocable_keys(peer.public_key, peer.certificate)
        if rules.is_approved(self._pinned, peer):
            self._add(peer.overlay_addr, peer.name, Admission.APPROVED, *keys)
            return

        # The peer's certificate comes from a token. An owner may have approved the node since, and a hostile agent
        # could then send us this older certificate to downgrade the entry. So an approved entry stays as it is.
        was_approved = former_entry is not None and former_entry.admission is Admission.APPROVED
        if not was_approved:
            self._add(peer.overlay_addr, peer.name, Admission.TOKEN, *keys)

    def claim_if_free(self, peer: Peer) -> None:
        """Give the accepted `peer` its name, unless an entry has the same hosts name."""
        if rules.add_suffix(self._pinned, peer.name).lower() not in self._address_of:
            self.claim(peer)

    def release(self, *addresses: Address) -> None:
        """Forget the names of `addresses`, if they have any. Their lines stay until the next `write`."""
        for address in addresses:
            entry = self.entries.pop(address, None)
            if entry is not None:
                del self._address_of[entry.hosts_name.lower()]

    def expire(self, idle_s: Mapping[Address, float], revoked: Collection[bytes]) -> None:
        """Release the names whose node or token is `revoked`, and then the held names that may no longer stay.

        A name is *held* if its peer is gone. `idle_s` maps each held name's address to its time without a tunnel. A
        held name must be acceptable for the hosts file and not idle for too long. At most --max-peers of them stay.
        """
        if revoked:
            self._release_revoked(revoked)

        def rank(address: Address) -> tuple[int, float]:
            """Put the most trusted names first, and among equals, those that had a tunnel most recently."""
            most_trusted_first = list(Admission)
            return most_trusted_first.index(self.entries[address].admission), idle_s[address]

        candidates = [address for address in idle_s if self._may_stay_held(address, idle_s[address])]
        staying = sorted(candidates, key=rank)[: self._pinned.max_peers]
        leaving = idle_s.keys() - staying
        self.release(*leaving)

    def write(self, *, held: Collection[Address], own_address: Address | None = None, at_exit: bool = False) -> bool:
        """Make the acceptable names our only lines in the hosts file, and return whether a node's had to be added.

        A name gets no line if the rules refuse it, if the operator's lines have it, or if it is this host's name or an
        alias. With `own_address`, this node may get a line too. Raises OSError if the file can't be read or written.

        `held` has the addresses whose peer is gone. Their names still get a line. This also sets `self.report`, which
        tells the agent about those names, and about the ones that got no line.
        """
        if self.hosts is None:
            return False
        operators_names = self.hosts.read_taken_names()
        taken_names = operators_names | self.hosts.host_names

        lines = {}
        report = []
        for address, entry in self.entries.items():
            lower_name = entry.hosts_name.lower()
            if entry.verdict is not HostsVerdict.ACCEPTED:
                report.append(entry.encode_report(entry.verdict))
            elif lower_name in taken_names or lower_name.partition(".")[0] in self._aliases:
                report.append(entry.encode_report(HostsVerdict.TAKEN))
            else:
                lines[address] = entry.hosts_name
                if address in held:
                    report.append(entry.encode_report(HostsVerdict.HELD))

        own_name = rules.find_own_hosts_name(self._pinned)  # empty if this node gets no line
        if own_address is not None and own_name and own_name.lower() not in operators_names:
            lines[own_address] = own_name

        taken_names |= {name.lower() for name in lines.values()}
        further = {name: at for name, at in self._find_further_names(own_address).items() if name not in taken_names}

        self.report = b"".join(report)
        return self.hosts.write(lines, further, at_exit=at_exit)

    def _find_further_names(self, own_address: Address | None) -> dict[str, Address]:
        """Return the address of each further name that has a safe one."""
        nodes = {entry.name.lower(): address for address, entry in self.entries.items()}
        acceptable = [entry.name.lower() for entry in self.entries.values() if entry.verdict is HostsVerdict.ACCEPTED]

        # While this node has no address, its own aliases must not fall through to the DNS either.
        own_name = self._pinned.node_name.lower()
        nodes[own_name] = own_address or LOOPBACK
        if own_address is not None and rules.judge_host_name(own_name) is HostsVerdict.ACCEPTED:
            acceptable.append(own_name)

        # Of db1 and db1.example.com, the first gets db1.mesh.
        further: dict[str, Address] = {}
        for node in sorted(acceptable, key=lambda node: (node.count("."), node)):
            label, _, _ = node.partition(".")
            if self._pinned.extra_suffix and label not in self._aliases:
                further.setdefault(f"{label}.{self._pinned.extra_suffix}", nodes[node])

        # Outside these subnets, a host's address would lead to whichever network this one is in, unencrypted.
        subnets = (*self._pinned.accepted_subnets, *self._pinned.advertised)
        for name, node, address in self._aliases.values():
            if address is not None and rules.covers(subnets, address):
                further |= dict.fromkeys(self._spell(name), address)
            elif node in nodes:
                further |= dict.fromkeys(self._spell(name), nodes[node])
        return further

    def _spell(self, name: str) -> list[str]:
        """Return the hosts names that a node called `name` can have, apart from its aliases."""
        hosts_names = [rules.add_suffix(self._pinned, name)]
        if self._pinned.extra_suffix:
            hosts_names.append(f"{name.lower().partition('.')[0]}.{self._pinned.extra_suffix}")
        return hosts_names

    def _list_hosts_names(self, node: str) -> list[str]:
        """Return all the names in the hosts file that may point to `node`."""
        is_alias = node.lower().partition(".")[0] in self._aliases
        own_names = [] if is_alias else self._spell(node)
        return own_names + self._aliases_of.get(node.lower(), [])

    def save(self) -> None:
        """Release the names that root has erased from the record, and record the others."""
        with suppress(OSError):
            erased_lines = self._record.saved - self._record.read()
            erased_addresses = [address for address, entry in self.entries.items() if entry.line in erased_lines]
            self.release(*erased_addresses)
        self._record.save({entry.line for entry in self.entries.values()})

    def _release_revoked(self, revoked: Collection[bytes]) -> None:
        for address, entry in list(self.entries.items()):
            if any(key in revoked for key in entry.keys):
                self.release(address)

    def _may_stay_held(self, address: Address, idle_s: float) -> bool:
        """Return whether `address` has a name that is still worth holding after `idle_s` without a tunnel."""
        entry = self.entries.get(address)
        if entry is None or idle_s > HELD_FOR_S[entry.admission]:
            return False
        return entry.verdict is HostsVerdict.ACCEPTED or entry.name.lower() in self._aliases_of

    def _restore(self, line: str) -> None:
        """Add the entry that a `line` of the record describes. Raises ValueError if the line is damaged."""
        address, name, admission, node_key, *token_keys = line.split()
        keys = [bytes.fromhex(key) for key in (node_key, *token_keys)]
        self._add(ip_address(address), name, Admission(admission), *keys)

    def _add(self, address: Address, name: str, admission: Admission, *keys: bytes) -> None:
        """Add an entry, in place of any that has the same address or the same hosts name."""
        hosts_name = rules.add_suffix(self._pinned, name)
        self.release(address)
        if hosts_name.lower() in self._address_of:
            self.release(self._address_of[hosts_name.lower()])

        hex_keys = [key.hex() for key in keys]
        self.entries[address] = Entry(
            name=name,
            admission=admission,
            keys=keys,
            hosts_name=hosts_name,
            verdict=rules.judge_name(self._pinned, name),
            line=" ".join((str(address), name, admission, *hex_keys)),
        )
        self._address_of[hosts_name.lower()] = address
