"""Lock nodes, tokens and guests out of the mesh for good.

A node or a token is locked out by signing the revocation of its keys, and a guest by having its hub cut it off. The
guests come first, because they need no signature, and so can't be held up by a lost key or a passphrase.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.guest_search import describe_renamed, find_guests
from wesher.owner.fleet.guests import ServedGuest, list_served
from wesher.owner.local.project import Project, list_logins
from wesher.owner.remote.session import Session, check_name, read_facts, read_roots_facts
from wesher.owner.remote.ssh import Host, HostError, Unreachable
from wesher.owner.rollout.consent import Consent
from wesher.owner.rollout.distrusted import list_distrusted
from wesher.owner.rollout.guest_revocation import GuestRevocation, require_cut_off
from wesher.owner.rollout.outage import (
    Outage,
    list_lost_subnets,
    read_gateways,
    warn_of_lost_relay,
    warn_of_lost_subnets,
)
from wesher.owner.rollout.signing import Signing, check_is_owner, require_net
from wesher.owner.rollout.targets import (
    Targets,
    describe_shared_keys,
    is_key,
    list_locked_out,
    list_other_keys,
    look_up_device,
    require_keys,
)
from wesher.owner.signing.record import OwnerRecord
from wesher.owner.survey.inquiry import list_ignoring

_NOBODY_TO_TELL: Final = "no other node answers, so nothing was signed"


@dataclass(eq=False)
class Revocation:
    """One run of `revoke` or `remove`.

    Call `prepare`, `confirm`, `cut_off_guests`, `sign`, `deliver` and `require_complete`, in this order. Each raises
    CommandError if the revocation can't go on.

    The `targets` are what the user has typed, with groups expanded. `targets.node_words` may stand for nodes, keys or
    tokens, and `targets.guests` are names and patterns that may match guests. A name that the file lacks is in both, so
    `prepare` learns which words really stand for nodes, keys or tokens, and keeps those in `self.node_words`.

    A `ServedGuest` is a `guest` along with `via`, the name of its hub. `cut_off` has the values of --cut-off, which
    name the devices that the user wants to lock out even though the command's own logins come from them.
    """

    project: Project
    session: Session
    inventory: Inventory
    targets: Targets
    cut_off: Sequence[str]  # names and addresses

    # What `prepare` finds
    staying_nodes: Sequence[str] = ()  # those with a login
    facts: Mapping[str, Facts] = field(default_factory=dict)
    guest_revocation: GuestRevocation = field(init=False)
    spared_guests: Sequence[ServedGuest] = ()  # not revoked, because this command's own logins come from them
    node_words: Sequence[str] = ()  # the targets that have turned out to stand for nodes, keys or tokens
    signing: Signing | None = None  # None if there are no such targets
    outage: Outage = field(init=False)

    # What the later steps do
    keys: Sequence[str] = ()  # those that are being revoked
    is_signing_agreed: bool = False
    unconfirmed_guests: Sequence[ServedGuest] = ()  # their hubs haven't confirmed that they are cut off
    signed: Sequence[SignedStatement] = ()
    revoked_nodes: list[str] = field(default_factory=list)  # the file's nodes that have lost all their keys
    failed_agents: Sequence[str] = ()  # the nodes that are up, but take no signature from us or from gossip

    def prepare(self, *, is_stolen: bool) -> None:
        """Log in to the nodes that stay, learn what the targets stand for, and point out what else is affected.

        If the targets are stolen devices, avoid every login that may lead to or through one of them. Raises
        CommandError if they stand for nothing.
        """
        session = self.session
        inventory = self.inventory
        record = self._read_record()
        target_names = self._identify_nodes(record)

        # A node that is being revoked must not learn a sudo password. So we only log in to the nodes that stay, and
        # take each target's host out of any group of hosts that share a password.
        logins = list_logins(inventory)
        self.staying_nodes = [name for name in logins if name not in target_names]
        for name in target_names.intersection(logins):
            session.passwords.stop_sharing(logins[name].destination)
        if is_stolen:
            session.avoid(list_distrusted(inventory, record, target_names, self.targets.guests))
        self.facts = self._survey()

        # Choose the guests. This computer may be one of them, and revoking it would cut off our own logins. Such a
        # guest is either spared here, or left for `protect_logins` below.
        guests = self._choose_guests()
        paths = session.observe_paths()
        own_addresses = {path.source for path in paths.values()}
        self.spared_guests = [
            served for served in guests if served.guest.address in own_addresses and self._may_be_spared(served)
        ]
        leaving_guests = [served for served in guests if served not in self.spared_guests]
        self.guest_revocation = GuestRevocation(self.project, session, inventory, self.facts, leaving_guests)

        # Choose the keys of the nodes and tokens.
        self.node_words, self.signing = self._find_node_words(guests)
        if not self.node_words and not guests:
            raise CommandError("no node in the mesh file is in that group, and no guest that could be found")
        if self.signing is not None:
            self.keys = self._add_revocations(self.signing, has_guests=bool(guests))
        self._warn_of_omissions()

        # Work out what becomes unreachable, and stop if one of our logins depends on it, unless --cut-off allows that.
        gateways = read_gateways(self.project)
        lost_subnets = list_lost_subnets(gateways, target_names)
        lost_nodes = list_distrusted(inventory, record, target_names)  # each with the addresses that it may have
        self.outage = Outage(inventory, lost_nodes, self.guest_revocation.list_addresses(), lost_subnets)
        self.outage.protect_logins(paths, self.cut_off)

        running_nodes = census.list_running(self.facts)
        warn_of_lost_subnets(gateways, running_nodes, target_names, inventory)
        warn_of_lost_relay(running_nodes, target_names)

    def _read_record(self) -> OwnerRecord:
        """Return the user's own record of what they have signed, which tells us the targets' keys and addresses.

        Guests need no signature, so the record is empty if only guests are revoked. Raises CommandError if one of the
        file's nodes is to be revoked, and the user isn't an owner.
        """
        if not self.targets.node_words:
            return OwnerRecord()
        if any(word in self.inventory.nodes for word in self.targets.node_words):
            check_is_owner(self.project.key, self.inventory)
        return self.project.key.read_record(require_net(self.inventory))

    def _identify_nodes(self, record: OwnerRecord) -> set[str]:
        """Return the names of the nodes and tokens that the targets stand for, without asking any node.

        We need these names before any login, in order to stay away from those nodes, so we only look in the user's
        `record` of signatures and in the file. If they don't identify a target, warn the user: it may be a node that
        the file has under another name, and we would then log in to it.
        """
        names: set[str] = set()
        for word in self.targets.node_words:
            device = look_up_device(word, record, self.inventory)
            names |= device.names
            if not device.is_identified:
                terminal.warn(
                    f"{Name(word)} is not in the file that you have trusted. If it is a node, it may have one of the "
                    "logins, and ask for a sudo password; if the file is out of date, first update it and run: "
                    "wesher-owner trust"
                )
        return names

    def _survey(self) -> dict[str, Facts]:
        """Log in to the nodes that stay, and return their facts, along with those of any that are being removed.

        If a node's agent fails, or the node is being removed, we only get what root can read without the agent.
        """
        session = self.session

        def read_nodes(names: Collection[str]) -> dict[str, Facts]:
            return session.each("reading its state", _read_facts, names) | session.survey_failed(names)

        # The session's hosts so far are those that `remove` is retiring. Skip a hub if we log in there from one of its
        # own guests: cutting that guest off would end the login, and we still need it to stop wesher. The hub drops its
        # guests anyway when it leaves.
        removed_nodes = [
            name
            for name, host in session.hosts.items()
            if host.is_logged_in and not self._is_login_from_its_guest(host)
        ]

        # With `any_will_do`, a wrong sudo password only sets its node aside, and doesn't stop the revocation.
        logins = self.inventory.logins
        session.log_in({name: logins[name] for name in self.staying_nodes}, any_will_do=True)
        facts = read_nodes(self.staying_nodes)

        # `log_in` has skipped any login that may pass through a stolen host. Offer to use it anyway if the revocation
        # needs that node. It needs each guest's hub, since no other node can cut the guest off. For a signature, any
        # node that has us as an owner will do, so we only need more nodes if none of those has answered.
        needed_nodes = [served.via for served in find_guests(self.inventory, facts, self.targets.guests)]
        if self.targets.node_words and self.project.key.exists:
            signer = self.project.key.read_public().key
            if not any(signer in node.owners for node in census.list_running(facts).values()):
                needed_nodes = list(self.inventory.nodes)
        newly_logged_in = session.ask_for_left_out(needed_nodes, any_will_do=True)
        facts |= read_nodes(newly_logged_in)

        removed_facts, _ = session.try_each(read_roots_facts, removed_nodes)
        return removed_facts | facts

    def _is_login_from_its_guest(self, host: Host) -> bool:
        """Return whether this computer is one of the node's guests, and logs in there through that tunnel."""
        guest_addresses = {address for address, hub in self.inventory.hubs_by_address.items() if hub == host.name}
        return bool(guest_addresses) and any(path.source in guest_addresses for path in host.list_paths())

    def _choose_guests(self) -> list[ServedGuest]:
        """Return the guests that the targets stand for.

        Anyone who can commit may have edited a group so that it matches a guest that a hub serves, but that the file
        doesn't list. The user can't have seen that guest when reviewing the file. So unless they have named it, or the
        group that they last reviewed matches it too (`reviewed_guests`), it is only included if they agree now.
        """
        targets = self.targets
        guests = find_guests(self.inventory, self.facts, targets.guests)
        for warning in describe_renamed(self.inventory, self.facts, targets.guests):
            terminal.warn(warning)

        def is_reviewed(name: str) -> bool:
            return name in self.inventory.guests or matches(targets.reviewed_guests, name)

        unreviewed = [served.guest.name for served in guests if not is_reviewed(served.guest.name.raw)]
        if not unreviewed:
            return guests

        names = abbreviate_list(unreviewed, 20)
        warning = f"WARNING: the file lacks these guests, and you have not reviewed their place in the group: {names}"
        if terminal.has_terminal() and terminal.ask("Revoke them too?", warning):
            return guests
        terminal.warn(f"these guests match too, but are NOT revoked: {names}; revoke them by name")
        return [served for served in guests if served.guest.name not in unreviewed]

    def _may_be_spared(self, served: ServedGuest) -> bool:
        """Given a guest from whose address one of our logins comes, return whether to go on without revoking it.

        Normally such a guest stops the whole command. But if it was added by hand on its hub, we only have the hub's
        word for its address, and a hostile hub could name our address in order to hold up the revocation. So we leave
        that guest out and revoke the rest. If --cut-off names the guest, it is revoked like any other.
        """
        is_added_by_hand = served.via not in self.inventory.guest_nets
        may_be_cut_off = served.guest.name.raw in self.cut_off or str(served.guest.address) in self.cut_off
        return is_added_by_hand and not may_be_cut_off

    def _find_node_words(self, guests: Sequence[ServedGuest]) -> tuple[list[str], Signing | None]:
        """Return the targets that don't just name one of the `guests`, and so must be nodes, keys or tokens, along with
        an empty batch of signatures for revoking them. If there are no such targets, the batch is None.

        Raises CommandError if there are some, and the user isn't an owner.
        """
        owner_key = self.project.key
        guest_names = {served.guest.name.raw.lower() for served in guests}
        words = self.targets.node_words
        guest_words = [word for word in words if word.lower() in guest_names and not is_key(word)]

        # A node may have been approved under the same name as a guest. That name then stands for both devices, but only
        # an owner can revoke the node.
        is_owner = owner_key.exists and owner_key.read_public().key in self.inventory.owner_keys
        are_all_guests = len(guest_words) == len(words)
        if not words or (are_all_guests and not is_owner):
            return [], None
        signing = Signing.open(owner_key, self.inventory, census.list_running(self.facts))
        node_words = [word for word in words if word not in guest_words or signing.ledger.find_keys(word)]
        if not node_words:
            return [], None
        return node_words, signing

    def _add_revocations(self, signing: Signing, *, has_guests: bool) -> list[str]:
        """Add a revocation to the `signing` batch for each key that `node_words` stand for, and return those keys.

        Raises CommandError for a word that stands for nothing, because a typo must change nothing. If no node answers,
        that is an error too, but if the command `has_guests` to revoke, we return no keys and leave it to `sign`.
        """
        if not signing.nodes:  # no node answers
            if has_guests:  # they can still be cut off
                return []
            raise CommandError(_NOBODY_TO_TELL)
        if self.project.key.successor.exists:  # the new key that `owners replace` has created
            terminal.warn("`owners replace` did not finish, and this only counts for the old key; repeat it afterwards")

        # A node that has changed its name or address has had other keys. Those are revoked too, unless all the nodes
        # that we have reached hold their revocations already.
        ledger = signing.ledger
        named_keys = []
        for word in self.node_words:
            named_keys += sorted(require_keys(word, ledger, self.inventory))
        other_keys = list_other_keys(named_keys, ledger.record, self.inventory)
        keys = named_keys + sorted(key for key in other_keys if signing.list_unaware_nodes(key))

        for key in keys:
            signing.revoke(key)
        signing.warnings += describe_shared_keys(self.node_words, ledger, self.inventory)
        return keys

    def _warn_of_omissions(self) -> None:
        """Warn of devices that may match the targets and still keep their access: the guests of a hub that we couldn't
        ask, and nodes that the file lacks."""
        patterns = self.targets.guests
        hubs = self.inventory.guest_nets
        unasked_hubs = [name for name in hubs if name not in self.facts and name not in self.node_words]
        if patterns and unasked_hubs:
            terminal.warn(f"cannot ask {abbreviate_list(unasked_hubs)} for guests that your file lacks")

        # A group's patterns can match nodes as well as guests, but only the file's nodes have become targets.
        nodes = census.list_running(self.facts).values()
        other_members = census.list_others(nodes, {*self.inventory.nodes, *self.node_words})
        matching = [member.name for member in other_members if matches(patterns, member.name.raw)]
        if matching:
            terminal.warn(
                f"these nodes match too, but KEEP their access, because the file that you have trusted lacks them: "
                f"{abbreviate_list(matching)}; revoke them or their token by name"
            )

    def confirm(self, consent: Consent) -> None:
        """Have the user agree to revoking the guests and, if possible in the same question, to signing the revocations
        of the keys. `is_signing_agreed` tells `sign` whether the question has covered the keys."""
        signing = self.signing if self.keys else None

        # Don't ask for a signature that no node would accept. If there are guests too, `sign` makes this check later,
        # so that the error can't keep them from being cut off.
        if signing and not self.guest_revocation.guests:
            signing.check_is_obeyed(signing.nodes.values())

        # With --yes, the guests need no question, but a signature that comes with a warning still does. Leave the keys
        # for `sign` to ask about, so that the guests don't stay connected while we wait for the answer.
        if signing and self.guest_revocation.guests and consent.yes and signing.warnings:
            signing = None
        consent.require_for_devices(self.guest_revocation, signing)
        self.is_signing_agreed = signing is not None

    def cut_off_guests(self) -> None:
        """Have the hubs cut off the guests, and delete the guests from the mesh file."""
        if self.guest_revocation.guests:
            # Don't set aside a node that fails at this, say with a full disk. It can still take the signatures later.
            with self.session.forgiving():
                self.unconfirmed_guests = self.guest_revocation.carry_out(self.cut_off)

    def sign(self) -> None:
        """Sign the revocations of the keys, if there are any. If `confirm` hasn't covered them, ask the user first.

        Raises CommandError if the user declines, or if no node would obey them.
        """
        signing = self.signing
        if signing is None:
            return
        if not signing.nodes:
            raise CommandError(_NOBODY_TO_TELL)
        signing.check_is_obeyed(signing.nodes.values())
        self.signed = signing.sign_as_agreed() if self.is_signing_agreed else signing.sign(yes=False)

    def list_unaffected_nodes(self) -> list[str]:
        """Return the nodes that accept our signature, and whose logins don't depend on any device that is revoked.

        If there is such a node, `remove` can stop wesher on the nodes that it retires, and still deliver the revocation
        afterwards.
        """
        if self.signing is None:
            return []
        names = []
        for name, node in self.signing.nodes.items():
            if self.signing.ledger.signer not in node.owners or name in self.session.failures:
                continue
            login_paths = self.session.hosts[name].list_paths()
            if not any(self.outage.cuts(path) for path in login_paths):
                names.append(name)
        return names

    def deliver(self) -> None:
        """Send any signed revocations to the nodes, and tell the user which nodes have them and which will ignore them.
        This also fills in `revoked_nodes` and `failed_agents`."""
        signing = self.signing
        if signing is None:
            return
        ledger = signing.ledger
        reached = signing.deliver(self.session, self.signed)
        terminal.show(f"The revocation has reached {abbreviate_list(reached)}. Other nodes learn of it from them.")

        locked_out = list_locked_out(self.keys, ledger)  # the names and tokens' patterns that have no valid key left

        # A member without a login may trust only the other owners, and would then ignore our signature.
        has_other_owners = len(self.inventory.owners) > 1
        if has_other_owners and (ignoring := list_ignoring(self.session, signing.nodes, ledger.signer, locked_out)):
            terminal.warn(
                f"the revocation does NOT count on {abbreviate_list(ignoring)}, where your key is not an owner; have "
                "another owner repeat it, or see the fix in: wesher-owner status"
            )

        # Note which of the file's nodes are out. Matching a revoked token's pattern isn't enough for that, because the
        # node may also have a valid key of its own.
        revoked_keys = {*self.keys, *ledger.find_revoked()}
        for node in self.inventory.nodes:
            if matches(locked_out, node) and ledger.find_keys(node).issubset(revoked_keys):
                self.revoked_nodes.append(node)
        self.failed_agents = [name for name in self.staying_nodes if self._has_agent_failed(name)]

        # The revoked machine may also run a WireGuard app as a guest, so remind the user of the guests that remain.
        served_names = dict.fromkeys(guest.name for _, guest in list_served(self.facts))
        guests = [name for name in served_names if not matches(self.targets.guests, name.raw)]
        if guests:
            terminal.show(
                f"A machine that is also a guest keeps that access. The guests are {abbreviate_list(guests)}."
            )

    def _has_agent_failed(self, name: str) -> bool:
        """Return whether a node is up, but its agent has failed, so that it may never learn of the revocation.

        A node that we merely can't log in to doesn't count, because gossip still reaches it.
        """
        failure = self.session.failures.get(name)
        if failure is None or name not in self.facts:  # all is well there, or we have never heard from it
            return False

        # We have logged in there, and something has failed since. Blame the agent, unless it answered in the survey
        # and all that we have lost is the ssh connection.
        was_agent_silent = self.facts[name].running is None
        is_login_lost = isinstance(failure, Unreachable)
        return was_agent_silent or not is_login_lost

    @property
    def guests_in_doubt(self) -> list[ServedGuest]:
        """The guests that may still have access, because their hub hasn't confirmed cutting them off. Those of a
        revoked hub don't count, since that hub no longer reaches any other node."""
        return [served for served in self.unconfirmed_guests if served.via not in self.revoked_nodes]

    def require_complete(self) -> None:
        """Check that every target is locked out. Raises CommandError if a device may still have access."""
        require_cut_off(self.guests_in_doubt)
        if self.spared_guests:
            guest = self.spared_guests[0].guest
            raise CommandError(
                f"{guest.name} is NOT revoked, because your own logins come from it; log in another way or, if you "
                f"mean it, add: --cut-off {guest.address}"
            )
        if self.failed_agents:
            raise CommandError(
                f"{abbreviate_list(self.failed_agents)} is up, but has not taken the revocation, and may STILL have "
                "its tunnel; fix the error there, and it learns of the revocation from the other nodes"
            )


def _read_facts(host: Host) -> Facts:
    """Return a node's facts, if need be without its member list. Raises HostError if that fails too.

    The holder of a token can inflate the member list until it is unreadable, which must not save that token.
    """
    try:
        return read_facts(host, with_statements=True)
    except Unreachable:
        raise
    except HostError:
        facts = check_name(host, host.ask(GetFacts(with_statements=True, with_members=False), Facts))
    terminal.quote(host.name, ["its member list is unreadable, so the members without a login were not checked"])
    return facts
