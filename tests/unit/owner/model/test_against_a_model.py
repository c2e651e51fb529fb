"""wesher-owner keeps its promises in random histories.

Two owners and a CI job edit, merge and revert the mesh file, and run the real commands (team.py). Meanwhile hosts hang,
sleep, lie, refuse new rules or are rebuilt, logins name the wrong unit, the guests move, get a second hub or a new key
for their first, days pass, loans are extended, machines are invited, and commands are interrupted. The nodes run their
real code (nodes.py), and an independent model (meaning.py) works out who can reach what after every request, so the
promises also hold in mid-command.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Final, NamedTuple

import pytest
import tomlkit
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from tests.unit.owner.desk import Desk, Run
from tests.unit.owner.model import expiry, meaning, traffic
from tests.unit.owner.model.edits import (
    GUEST_NAMES,
    GUEST_NET,
    INSTANCE,
    REMOVALS,
    DeleteGuest,
    DeleteItem,
    DeleteSecondHub,
    Edit,
    MoveGuests,
    StopServing,
    ToggleKey,
    ToggleRule,
    edits,
    merge,
    new_expiries,
)
from tests.unit.owner.model.meaning import GATEWAY, HUB, OFFICE, SECOND_HUB, SPARE_HUB, Right, Tables
from tests.unit.owner.model.nodes import LIES, Trouble
from tests.unit.owner.model.team import CONTAINER, HOSTS, OWN_DEVICE, OWNERS, Setup, Team, World, list_logins
from wesher.admin.joining.invited_settings import select_invited_settings
from wesher.common.admission.encoding import parse_public_key
from wesher.common.admission.token import decode_token
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.rpc.protocol import CutOffGuests, EraseGuestKey, Refusal, RetireGuests, decode, encode

SETUPS: Final = (
    Setup("public"),
    Setup("public", may_move_guests=True),
    Setup("guest"),
    Setup("guest", may_move_guests=True),
    Setup("jump host", has_container=True),
    Setup("public", has_guests=False),
    Setup("public", has_container=True),
    Setup("public", has_second_hub=True),
    Setup("public", has_second_hub=True, may_move_guests=True),
    Setup("guest", has_second_hub=True),
)

NO_QUESTION: Final = r"\A\Z"
_PORTS: Final = re.compile(r"\d+(?:-\d+)?(?:/tcp|/udp)?")


class Interruption(NamedTuple):
    """Ctrl-C comes after this many changes."""

    changes: int
    is_repeated: bool


class Mishap(NamedTuple):
    """Unless it `lasts`, it is over after one step."""

    host: str
    trouble: Trouble
    lasts: bool


owners: Final = st.sampled_from(OWNERS)
some_edits: Final = st.lists(edits, min_size=1, max_size=3)
interruptions: Final = st.none() | st.builds(Interruption, st.integers(1, 7), st.booleans())

# A hub whose root lies can do as it likes with its guests, so that is left out. Its other troubles matter the most.
_of_hub: Final = st.sampled_from([trouble for trouble in Trouble if trouble not in LIES])
mishaps: Final = st.one_of(
    st.none(),
    st.builds(Mishap, st.just(HUB), _of_hub, st.booleans()),
    st.builds(Mishap, st.sampled_from(HOSTS[1:]), st.sampled_from(Trouble), st.booleans()),
)


class Promises(RuleBasedStateMachine):
    def __init__(self, team: Team) -> None:
        super().__init__()
        self.team = team
        self.rights_seen: set[Right] = set()
        self.expiries_seen: list[tuple[str, dict[str, float]]] = []  # each with its node
        self.grants_seen: set[object] = set()
        self.has_rebuilt = False
        self.admissions: set[traffic.Admission] = set()

    @property
    def world(self) -> World:
        return self.team.world

    @initialize(setup=st.sampled_from(SETUPS))
    def start(self, setup: Setup) -> None:
        self.team.on_change = lambda: None
        self.team.desk.refused = NO_QUESTION
        self.team.start(setup)
        self.team.on_change = self._observe

    # --- Git

    @rule(person=owners, changes=some_edits, mishap=mishaps, interruption=interruptions)
    def merge_pull_request(
        self, person: str, changes: Sequence[Edit], mishap: Mishap | None, interruption: Interruption | None
    ) -> None:
        """It has whatever the person's earlier commands have written, and may be based on an old commit."""
        proposed = self.team.read(person)
        for edit in changes:
            edit.apply(proposed)
        merged = merge(self.world.bases[person], self.world.history[-1], proposed)
        if self._review(self.world.history[-1], merged):
            self.world.history.append(merged)
            self.world.bases[person] = merged
            self.team.write(person, merged)
            self._run_ci(mishap, interruption)

    @precondition(lambda self: len(self.world.history) > 1)
    @rule(steps=st.integers(1, 3), mishap=mishaps)
    def revert(self, steps: int, mishap: Mishap | None) -> None:
        earlier = self.world.history[-1 - steps :][0]
        if self._review(self.world.history[-1], earlier):
            self.world.history.append(earlier)
            self._run_ci(mishap, None)

    @precondition(lambda self: self.world.setup.may_move_guests)
    @rule(person=owners, is_merged=st.booleans(), mishap=mishaps, interruption=interruptions)
    def move_guests(
        self, person: str, is_merged: bool, mishap: Mishap | None, interruption: Interruption | None
    ) -> None:
        """If it `is_merged` first, CI has a go before the owner does."""
        if is_merged:
            self.merge_pull_request(person, [MoveGuests()], None, None)
        self.apply(person, [] if is_merged else [MoveGuests()], mishap, interruption, cuts_off=False)

    def _run_ci(self, mishap: Mishap | None, interruption: Interruption | None) -> None:
        self.team.write("ci", self.world.history[-1])
        self.apply("ci", [], mishap, interruption, cuts_off=False)

    def _edit(self, person: str, changes: Sequence[Edit]) -> Tables:
        """Make those of the changes that leave the person's file valid, and return that."""
        for edit in changes:
            file = self.team.read(person)
            edit.apply(file)
            if _is_valid(file):
                self.team.write(person, file)
        return self.team.read(person)

    def _review(self, old: Tables, new: Tables) -> bool:
        """Whatever a commit opens or resets appears in `plan --against`. Return whether it may be merged."""
        done = self.team.compare(old, new)
        nodes = [*HOSTS, INSTANCE, "web9"]
        is_wrong = meaning.has_cycle(new) or not _is_valid(new, check_assertions=False)
        if is_wrong or meaning.breaks_an_assertion(new, nodes):
            assert done.status == 1, "a mistake or a failed assertion went unnoticed"
        if done.status == 1:
            return False

        for node in nodes:
            for setting in _list_changed_settings(old, new, node):
                assert (done.status, setting in done.out) == (4, True), f"{setting} changes on {node}"
        if _list_changed_settings(old, new, INSTANCE) - _list_changed_settings(old, new, "ci-8"):
            assert re.search(rf"{INSTANCE}\b.*allow|allow.*{INSTANCE}\b", done.out), "a node is hidden"

        new_key = meaning.find_hub_key(new)
        if new_key and (new_key, meaning.find_hub(new)) != (meaning.find_hub_key(old), meaning.find_hub(old)):
            assert re.search(rf"PRIVATE KEY.*{re.escape(new_key)}.*on {meaning.find_hub(new)}", done.out)

        guest_names = {device.key: device.name for device in meaning.list_devices(new)}
        for gain in meaning.list_meant_rights(new, HOSTS) - meaning.list_meant_rights(old, HOSTS):
            assert done.status == 4, f"{gain} is new"
            if gain.source in guest_names:
                assert _is_shown(gain, guest_names[gain.source], done.out), f"{gain} is new"
        for key in expiry.list_outlasting(expiry.read_expiries(new), expiry.read_expiries(old)):
            assert re.search(f"{guest_names[key]} .*EXTENDED", done.out), "an extension is hidden"
        return True

    # --- The hosts

    def _begin(self, mishap: Mishap | None) -> None:
        if mishap is None:
            return
        if mishap.host == SPARE_HUB and mishap.trouble in LIES and self.world.setup.may_move_guests:
            return
        if mishap.host == SECOND_HUB and mishap.trouble in LIES and self.world.setup.has_second_hub:
            return
        node = self.world.nodes[mishap.host]
        node.trouble = mishap.trouble
        node.slandered = self.team.list_served()[-1:]
        if mishap.trouble is Trouble.INVENTS_REVOCATIONS:
            for device in node.slandered:
                self.world.witnesses.setdefault(device.key, set())

    def _end(self, mishap: Mishap | None) -> None:
        if mishap is not None and not mishap.lasts:
            self.world.nodes[mishap.host].trouble = None
            self.team.gossip()

    @precondition(lambda self: any(node.trouble for node in self.world.nodes.values()))
    @rule()
    def recover(self) -> None:
        for node in self.world.nodes.values():
            node.trouble = None
        self.team.gossip()

    @precondition(lambda self: self.world.stolen or not self.has_rebuilt)
    @rule(name=st.sampled_from(HOSTS))
    def rebuild(self, name: str) -> None:
        """Bob does it, from the main branch, and merges the result. A stolen host comes first."""
        world, team = self.world, self.team
        name = min(world.stolen, default=name)
        if name == GATEWAY and not _suits_gateway(world.history[-1]):
            return
        self.has_rebuilt = True
        self.recover()
        team.install(name)
        world.stolen.discard(name)
        for witnesses in (*world.witnesses.values(), *world.retired_keys.values()):
            witnesses.discard(name)
        world.link_keys[name] = ""
        if name in meaning.list_hubs(world.history[0]) or world.setup.may_move_guests:
            world.admitted.clear()

        team.write("bob", world.history[-1])
        team.succeed("bob", f"add {name} --open {name}")
        world.bases["bob"] = team.read("bob")
        world.history.append(team.read("bob"))

    # --- Time

    @precondition(lambda self: self.world.setup.has_guests)
    @rule(person=owners, change=new_expiries, mishap=mishaps, interruption=interruptions)
    def change_expiry(
        self, person: str, change: Edit, mishap: Mishap | None, interruption: Interruption | None
    ) -> None:
        self.apply(person, [change], mishap, interruption, cuts_off=False)

    @precondition(lambda self: self.team.has_expiring_guests())
    @rule(person=owners, mishap=mishaps)
    def let_a_day_pass(self, person: str, mishap: Mishap | None) -> None:
        """A green plan stays true without anybody's help, and an apply closes what a slow clock has left open."""
        was_green = self._plan(person)
        self.world.now += expiry.DAY_S
        if was_green:
            self._check_is_in_force(person, self.team.read(person))
        self.apply(person, [], mishap, None, cuts_off=False)

    @precondition(lambda self: self.world.setup.has_guests)
    @rule(
        person=owners,
        name=st.sampled_from(GUEST_NAMES[:2]),
        days=st.integers(1, 2),
        is_date=st.booleans(),
        mishap=mishaps,
        interruption=interruptions,
    )
    def extend(
        self, person: str, name: str, days: int, is_date: bool, mishap: Mishap | None, interruption: Interruption | None
    ) -> None:
        """It never shortens a loan, and once it has succeeded, each of the guest's hubs has the new expiry."""
        team = self.team
        if "expires" not in team.read(person).get(name, ()):
            self.apply(person, [expiry.SetExpiry(name, 1)], None, None, cuts_off=False)
        self._begin(mishap)
        before = team.read(person)
        tunnels = [(hub, device.key) for hub, device in meaning.list_tunnels(before) if device.name == name]
        end = self.world.now + days * expiry.DAY_S
        is_extension = bool(tunnels) and all(expiry.read_expiries(before)[key] <= end for _, key in tunnels)
        is_bound_to_work = self._plan(person) and is_extension and self._is_fit_to_apply(person, before)
        self.world.offered.update(meaning.list_devices(before))

        when = f"{datetime.fromtimestamp(end, UTC):%Y-%m-%dT%H:%MZ}" if is_date else f"{days}d"
        done = self._change(person, f"guest extend {name} --expires {when} --yes", interruption)
        if not is_extension:
            assert (team.command.changes, team.read(person)) == (0, before)
        if done is not None and is_bound_to_work:
            assert done.status == 0, "nothing is wrong with the file or the hosts"
        if done is not None and done.status == 0:
            for hub, key in tunnels:
                assert expiry.read_expiries(team.read(person))[key] == end
                assert hub not in list_logins(before) or team.read_expiries()[hub][key] == end
        self._end(mishap)

    def _check_expiries(
        self, person: str, expiries_before: dict[str, dict[str, float]], file: Tables, *, may_cut_off: bool
    ) -> None:
        """At no point of the last command would a guest have outlasted both its old expiry and the file's, and the
        owner's own hasn't come closer."""
        limits = expiry.read_expiries(file)
        for node, seen in self.expiries_seen:
            before = expiries_before[node]
            for key in expiry.list_outlasting(seen, limits):
                assert seen[key] <= before.get(key, 0), "this time was granted neither before nor after the change"
            if self.team.is_guest(person) and not may_cut_off:
                assert self.world.own_tunnel.key not in expiry.list_outlasting(before, seen), "the owner will be out"

    # --- Who connected

    @rule(person=owners, name=st.sampled_from([*HOSTS, *GUEST_NAMES, OWN_DEVICE]), mishap=mishaps)
    def audit(self, person: str, name: str, mishap: Mishap | None) -> None:
        """Everybody connects, and an owner asks what one device has ever reached."""
        self.admissions.update(traffic.connect_everybody(self.team))
        self._begin(mishap)
        done = self.team.run(person, f"connections --json --since 2001-01-01 --from {name}")
        assert not self.team.command.changes

        answer = json.loads(done.out)
        logins = list_logins(self.team.read(person))
        honest = [node for node in self.world.nodes.values() if node.name in logins and node.trouble not in LIES]
        traffic.check_answer(answer, self.admissions, name, honest)
        self._end(mishap)

    # --- The commands

    @rule(
        person=owners,
        changes=some_edits,
        mishap=mishaps,
        interruption=interruptions,
        cuts_off=st.sampled_from([False, False, False, True]),
    )
    def apply(
        self,
        person: str,
        changes: Sequence[Edit],
        mishap: Mishap | None,
        interruption: Interruption | None,
        cuts_off: bool,
    ) -> None:
        file = self._edit(person, changes)
        self._begin(mishap)
        may_lock_out = self._may_lock_out(person, file)
        is_bound_to_work = self._is_fit_to_apply(person, file) and not may_lock_out
        self.world.offered.update(meaning.list_devices(file))
        self._plan(person)

        words = "apply --yes " + " ".join(f"--open {name}" for name in self.world.nodes)
        if cuts_off:
            words += f" --cut-off {OWN_DEVICE}"
        done = self._change(person, words, interruption)
        if done is not None:
            if not may_lock_out and not self._may_have_typo(file):
                self._check_is_closed(person, file)
            if is_bound_to_work and CONTAINER in self.world.nodes:
                done = self._change(person, words, None)  # now that it has been recreated
            if is_bound_to_work:
                assert done.status == 0, "nothing is wrong with the file or the hosts"
            if done.status == 0:
                self._check_is_in_force(person, file)
                self._check_has_copy(person, file, meaning.list_hubs(file))
                assert not _list_wrong_units(file), "a node was not seen"
        self._end(mishap)

    @rule(person=owners, mishap=mishaps, interruption=interruptions)
    def replace_hub_key(self, person: str, mishap: Mishap | None, interruption: Interruption | None) -> None:
        team = self.team
        self._begin(mishap)
        before = team.read(person)
        hub = meaning.find_hub(before)
        is_bound_to_work = "guest-net" in before.get(hub, ()) and not team.is_guest(person)
        is_bound_to_work = self._plan(person) and is_bound_to_work and self._is_fit_to_apply(person, before)
        self.world.offered.update(meaning.list_devices(before))
        live_key = self.world.nodes[hub].link_key

        done = self._change(person, f"guest new-key {hub} --yes", interruption)
        if done is not None and is_bound_to_work:
            assert done.status == 0, "nothing is wrong with the file or the hosts"

        old_key, new_key = meaning.find_hub_key(before), meaning.find_hub_key(team.read(person))
        if new_key != old_key:
            assert team.has_copy(person, new_key), "nobody could give the hub the key that is in the file"
            self.world.copies[person].add(new_key)
        if new_key != old_key and live_key:
            self.world.retired_keys.setdefault(live_key, set())  # if the hub has answered
        if new_key != old_key and old_key:
            witnesses = self.world.retired_keys.setdefault(old_key, set())
            witnesses.add(person)
            if (
                done is not None
                and interruption is None
                and not any(node.trouble for node in self.world.nodes.values())
            ):
                witnesses.update(team.list_changeable(person, before))
        if done is not None and done.status == 0 and hub in list_logins(before):
            assert self.world.nodes[hub].link_key == new_key != old_key
        self._end(mishap)

    @rule(person=owners, name=st.sampled_from(GUEST_NAMES[::-1]), is_applied=st.booleans(), interruption=interruptions)
    def add_guest(self, person: str, name: str, is_applied: bool, interruption: Interruption | None) -> None:
        team = self.team
        file = team.read(person)
        is_bound_to_work = name not in file and CONTAINER not in self.world.nodes
        is_bound_to_work = is_bound_to_work and self._is_fit_to_apply(person, file)
        is_bound_to_work = self._plan(person) and is_bound_to_work
        self.world.offered.update(meaning.list_devices(file))

        words = team.make_guest_command(person, name)
        if name == "carl-pc":
            words += " --expires 1d"
        done = self._change(person, words if is_applied else f"{words} --no-apply", interruption)
        assert is_applied or not team.command.changes
        if done is not None and is_bound_to_work:
            assert done.status == 0, "nothing is wrong with the file or the hosts"
        if done is not None and done.status == 0:
            key = team.read(person)[name]["public-key"]
            assert (key in {device.key for device in team.list_served()}) == is_applied
            if is_applied:
                self._check_has_copy(person, team.read(person), [meaning.find_hub(file)])

    @precondition(lambda self: self.world.setup.has_second_hub)
    @rule(person=owners, name=st.sampled_from(GUEST_NAMES), mishap=mishaps, interruption=interruptions)
    def add_second_hub(self, person: str, name: str, mishap: Mishap | None, interruption: Interruption | None) -> None:
        """A guest that has a second hub loses that first, and so gets a new tunnel to it."""
        team = self.team
        if "second-hub" in team.read(person).get(name, ()):
            self.apply(person, [DeleteSecondHub(name)], None, None, cuts_off=False)
        self._begin(mishap)
        file = team.read(person)
        is_bound_to_work = self._plan(person) and name in file and self._is_fit_to_apply(person, file)
        self.world.offered.update(meaning.list_devices(file))

        done = self._change(person, team.make_second_hub_command(person, name), interruption)
        if done is not None and is_bound_to_work:
            assert done.status == 0, "nothing is wrong with the file or the hosts"
            self._check_is_in_force(person, team.read(person))
        if done is not None and done.status == 0:
            assert team.list_hubs([team.read(person)[name]["second-public-key"]]) == {SECOND_HUB}
        self._end(mishap)

    @rule(
        person=owners,
        verb=st.sampled_from(["revoke", "remove"]),
        word=st.sampled_from([*GUEST_NAMES[:3], "@bob", "@staff"]),
        mishap=mishaps,
        interruption=interruptions,
    )
    def revoke_guest(
        self, person: str, verb: str, word: str, mishap: Mishap | None, interruption: Interruption | None
    ) -> None:
        team = self.team
        self._begin(mishap)
        file = team.read(person)
        patterns = meaning.list_members(file, word)
        keys = team.list_keys(person, file, patterns)
        named = [
            device
            for device in (*self.world.offered, *meaning.list_devices(file))
            if any(meaning.matches(pattern, device.name) for pattern in patterns)
        ]
        for device in named:
            self.world.witnesses.setdefault(device.key, set())
        own_address = team.is_guest(person) and self.world.own_tunnel.address

        done = self._change(person, f"{verb} {word} --yes", interruption)
        if done is not None and keys and all(device.address != own_address for device in named):
            self._check_is_revoked(person, file, keys, done)
            hub = meaning.find_hub(file)
            knows_hub = "guest-net" in file.get(hub, ())  # otherwise any node could be serving the guest
            if verb == "revoke" and knows_hub and team.list_changeable(person, file) >= set(meaning.list_hubs(file)):
                assert done.status == 0, "only the hubs have to confirm it"
            for key in keys:
                self.world.witnesses[key].update(team.list_changeable(person, file), [person])
        self._end(mishap)

    @rule(person=owners, name=st.sampled_from(["web9", "laptop", "bob-phone"]), changes=some_edits, mishap=mishaps)
    def invite(self, person: str, name: str, changes: Sequence[Edit], mishap: Mishap | None) -> None:
        """A new machine that gets nothing but the token admits exactly whom the file says, or refuses to join."""
        team = self.team
        file = self._edit(person, changes)
        self._begin(mishap)
        is_guest = name in {device.name for device in meaning.list_devices(file)}
        is_bound_to_work = not is_guest and self._is_fit_to_apply(person, file) and team.list_reached(person, file)

        done = team.run(person, f"invite --name {name}")
        assert (team.command.changes, team.read(person)) == (0, file)
        assert done.status == 0 or not is_bound_to_work, "nothing is wrong with the file or the hosts"
        if done.status == 0:
            assert not is_guest, "the machine would have the guest's rights"
            self._check_token(file, name, re.findall(r"(?m)^wesher1_\S+", done.out)[0])
        self._end(mishap)

    def _check_token(self, file: Tables, name: str, text: str) -> None:
        token = decode_token(text)
        assert (token.node_name, token.grant, len(token.owners)) == (name, None, len(OWNERS))
        fresh_service = SimpleNamespace(
            unit=SimpleNamespace(options=Settings()),
            load_state=lambda: SimpleNamespace(cluster_key=None),
            read_settings=lambda: "",
            settings_file="settings",
        )
        variables = select_invited_settings(fresh_service, token, note=lambda _: None)
        settings = {BY_VARIABLE[variable].name: value for variable, value in variables.items()}
        if "allow" not in settings:
            assert "allow" not in meaning.select_settings(file, name), "the token lacks the machine's rules"
            assert token.needs_rules or not any("allow" in meaning.select_settings(file, host) for host in HOSTS)
            return

        # The hubs may lag behind the file, so these stand in for them.
        running = {host: {"routes": file.get(host, {}).get("guest-net", "")} for host in HOSTS} | {name: settings}
        served = [meaning.Served(hub, device, ()) for hub, device in meaning.list_tunnels(file)]
        differences = meaning.list_actual_rights(running, served) ^ meaning.list_meant_rights(file, running)
        if not settings["allow"]:  # a node that is open on purpose admits no guest that no rule names
            differences = {right for right in differences if right.source in HOSTS}
        assert not {right for right in differences if right.target == name}

    @rule(person=owners, host=st.sampled_from(HOSTS), changes=some_edits, word=st.sampled_from(["bob-phone", ""]))
    def work_with_wrong_unit(self, person: str, host: str, changes: Sequence[Edit], word: str) -> None:
        """For one command, the person's file names a mesh that the host doesn't have. It revokes the `word`, or else
        applies the `changes`."""
        if host not in list_logins(self.team.read(person)):
            return
        wrong_unit = ToggleKey(host, "unit", "wesher@main")
        self._edit(person, [wrong_unit])
        if word:
            self.revoke_guest(person, "revoke", word, None, None)
        else:
            self.apply(person, changes, None, None, cuts_off=False)
        self._edit(person, [wrong_unit])

    @rule(person=owners, removals=st.lists(st.sampled_from(REMOVALS), min_size=1, max_size=2), mishap=mishaps)
    def take_away(self, person: str, removals: Sequence[Edit], mishap: Mishap | None) -> None:
        """If the file was in force, deleting things from it gives nobody more, whether or not `apply` succeeds."""
        if not self._plan(person) or any(node.trouble for node in self.world.nodes.values()):
            return
        before = self.team.list_grants()
        self.apply(person, removals, mishap, None, cuts_off=False)
        assert not (self.grants_seen | self.team.list_grants()) - before

    @precondition(lambda self: not self.world.stolen)
    @rule(person=owners, name=st.sampled_from(["web1", HUB, GATEWAY]), agrees=st.booleans(), mishap=mishaps)
    def revoke_node(self, person: str, name: str, agrees: bool, mishap: Mishap | None) -> None:
        team, desk = self.team, self.team.desk
        self._begin(mishap)
        file = team.read(person)
        key = self.world.nodes[name].key

        desk.refused = NO_QUESTION if agrees else "."
        done = self._change(person, f"revoke {name} --yes", None, lost=[name])
        desk.refused = NO_QUESTION
        assert name not in team.command.contacted or (agrees and done.asked), "the stolen host was contacted"

        if any(desk.is_revoked(key, node) for node in self.world.nodes.values()):
            self.world.stolen.add(name)
        if done.status == 0:
            for other in team.list_reached(person, file) & team.command.contacted - {name}:
                assert desk.is_revoked(key, self.world.nodes[other]), f"{other} will never hear of it"
        self._end(mishap)

    # --- What must hold

    def _observe(self) -> None:
        """Check what holds after every request."""
        world, team = self.world, self.team
        self.rights_seen |= team.list_rights()
        self.grants_seen |= team.list_grants()
        self.expiries_seen += team.read_expiries().items()
        for name, node in world.nodes.items():
            if node.link_key != world.link_keys.get(name, ""):
                self._check_change_of_key(name, world.link_keys.get(name, ""), node.link_key)
                world.link_keys[name] = node.link_key

        for device in set(team.list_served()) - world.admitted:
            holders = [other for other in world.admitted if other.address == device.address]
            is_heir = any(device.key == other.key or device.name == other.name for other in holders)
            assert is_heir or not holders, f"{device} has got another guest's address"
            world.admitted.add(device)
            world.offered.add(device)

    def _check_change_of_key(self, name: str, old_key: str, new_key: str) -> None:
        """A node only gets the key that the file gives it, from an owner, and no key that is still needed gets lost."""
        world, team = self.world, self.team
        person = team.command.person
        file = team.read(person)
        if new_key:
            assert name in meaning.list_hubs(file)
        if new_key and meaning.find_hub_key(file, name):
            assert new_key == meaning.find_hub_key(file, name), "a key was invented, which cuts off every device"
            assert person in OWNERS
            assert name not in world.stolen
            assert world.retired_keys.get(new_key, set()).isdisjoint({person, *team.list_reached(person, file)})

        is_replaced = old_key in world.retired_keys or team.command.words.startswith("guest new-key")
        if old_key in world.written_keys and not is_replaced:
            is_elsewhere = any(node.link_key == old_key for node in world.nodes.values())
            has_copy = any(team.has_copy(owner, old_key) for owner in OWNERS)
            assert is_elsewhere or has_copy, "no commit could undo the loss of the key that every device has"

    def _check_has_copy(self, person: str, file: Tables, hubs: Collection[str]) -> None:
        """An owner whose command has succeeded could replace the hubs."""
        for hub in hubs:
            key = meaning.find_hub_key(file, hub)
            if key and person in OWNERS and hub in list_logins(file):
                assert self.team.has_copy(person, key)
                self.world.copies[person].add(key)

    def _change(
        self, person: str, words: str, interruption: Interruption | None, lost: Collection[str] = ()
    ) -> Run | None:
        """Run a command, and check what holds for all. Return None if it was interrupted, and not run again."""
        team = self.team
        file = team.read(person)
        before = team.list_rights()
        way_in = {name for name in HOSTS if team.has_path(person, name) and name in list_logins(file)}
        self.rights_seen = set()
        self.grants_seen = set()
        expiries_before = team.read_expiries()
        self.expiries_seen = []
        self.world.written_keys |= {meaning.find_hub_key(file, hub) for hub in meaning.list_hubs(file)} - {""}

        done = team.run(person, words, interruption.changes if interruption else None)
        if done.status == 130 and interruption and interruption.is_repeated:
            done = team.run(person, words)
        if "--cut-off" not in words:
            assert all(team.has_path(person, name) for name in way_in.difference(lost)), "the owner is locked out"
        limits = team.read(person) if words.startswith("guest extend") else file
        self._check_expiries(person, expiries_before, limits, may_cut_off="--cut-off" in words)
        if done.status == 130:
            return None

        after = team.command.final_rights | team.list_meant(person, file) | team.list_meant(person, team.read(person))
        assert not self.rights_seen - before - after, "these rights existed neither before nor after the change"
        return done

    def _plan(self, person: str) -> bool:
        """A green plan means that the file is in force. Return whether it is green."""
        done = self.team.run(person, "plan")
        assert not self.team.command.changes
        if done.status == 0:
            self._check_is_in_force(person, self.team.read(person))
        return done.status == 0

    def _check_is_in_force(self, person: str, file: Tables) -> None:
        """The file is in force on all honest nodes. Without a login for the hub, its guests are named as unchecked."""
        targets = self.team.list_reached(person, file)
        for name in targets:
            meant = meaning.select_settings(file, name)
            for setting in ("aliases", "split-dns"):
                assert set(self.world.nodes[name].published[setting].split(",")) - {""} == meant.get(setting, set())
        if GATEWAY in targets:
            targets.add(OFFICE)
        differences = self.team.list_rights() ^ self.team.list_meant(person, file)
        hubs = meaning.list_hubs(file)
        if not {*hubs, *(served.hub for served in self.team.list_tunnels())} <= list_logins(file).keys():
            differences = {right for right in differences if right.source in self.world.nodes}
        assert not {right for right in differences if right.target in targets}

        expiries = expiry.read_expiries(file)
        for hub in hubs:
            if hub in targets:
                keys = [device.key for via, device in meaning.list_tunnels(file) if via == hub]
                assert self.team.read_expiries()[hub] == {key: expiries[key] for key in keys}
                self._check_exit(person, file, hub)

            key = meaning.find_hub_key(file, hub)
            if key and hub in list_logins(file):
                holders = {name for name in list_logins(file) if self.world.nodes[name].link_key == key}
                assert holders == {hub}, "the hub, and no other node, has the key that the devices know"

    def _check_exit(self, person: str, file: Tables, hub: str) -> None:
        """The hub's exit leads to what the file opens at the public addresses that the person's ssh knows."""
        if self.team.is_guest(person):
            return
        reached = self.team.list_reached(person, file)
        addresses = {address for node, address in meaning.PUBLIC_ADDRESSES.items() if node in reached}
        actual = self.world.nodes[hub].list_exit_rights()
        meant = meaning.list_meant_exit_rights(file, hub)
        assert not {right for right in actual - meant if right.target in addresses}
        if CONTAINER not in self.world.nodes:  # which shares an address, and has rules of its own
            assert not {right for right in meant - actual if right.target in addresses}

    def _check_is_closed(self, person: str, file: Tables) -> None:
        """Whatever else has failed, each node that root could change has taken away what the file doesn't give."""
        team = self.team
        changeable = team.list_changeable(person, file)
        hubs = {served.hub for served in team.list_tunnels()}
        meant = team.list_meant(person, file, ignores_expiry=not hubs <= changeable)  # only a hub enforces that
        for hub in hubs & changeable:
            assert not expiry.list_outlasting(team.read_expiries()[hub], expiry.read_expiries(file))
        addresses = {device.key: device.address for device in team.list_served()}
        heirs = {device.address: device.key for device in meaning.list_devices(file)}

        for right in team.list_rights() - meant:
            enforcer = GATEWAY if right.target == OFFICE else right.target
            if not team.list_hubs([right.source]) <= changeable:
                # Only the hub can tell keys apart, or keep a guest from a subnet or from a node without rules.
                is_inherited = right._replace(source=heirs.get(addresses[right.source], "")) in meant
                if is_inherited or right.target == OFFICE or not self.world.nodes[enforcer].published["allow"]:
                    continue
            assert enforcer not in changeable, f"{right} is still open"

        listed = set(heirs.values()) - team.list_revoked(person, file)
        for served in team.list_tunnels():
            if served.hub in team.list_reached(person, file):
                assert served.device.key in listed, "a guest that the file lacks, or that is revoked, has its tunnel"

    def _check_is_revoked(self, person: str, file: Tables, keys: set[str], done: Run) -> None:
        """The hub's login is enough to cut a guest off. Without it, the command fails, and the others close."""
        team = self.team
        remaining = keys & {device.key for device in team.list_served()}
        assert team.list_hubs(remaining).isdisjoint(team.list_reached(person, file)), "the hub's login works"
        missing_hubs = team.list_hubs(remaining).intersection(meaning.list_hubs(file))
        if not missing_hubs:
            return  # a former hub that is out of reach may still have the guest

        assert done.status != 0
        assert not any(f"{hub} has cut off" in done.out for hub in missing_hubs)
        addresses = {device.key: device.address for device in meaning.list_devices(file)}
        unmoved = {device.key for device in team.list_served() if addresses.get(device.key) == device.address}
        for right in team.list_rights():
            if right.source in remaining & unmoved and right.target in team.list_changeable(person, file):
                assert not self.world.nodes[right.target].published["allow"], f"{right} is still open"

    def _is_fit_to_apply(self, person: str, file: Tables) -> bool:
        """Return whether neither the hosts nor the file give `apply` a reason to fail."""
        world = self.world
        if world.stolen or any(node.trouble for node in world.nodes.values()):
            return False
        if list_logins(file).keys() != world.nodes.keys() or self._may_have_typo(file) or _list_wrong_units(file):
            return False
        if not all(self._can_provide_key(person, file, hub) for hub in meaning.list_hubs(file)):
            return False

        revoked_addresses = {device.address for device in world.offered if device.key in world.witnesses}
        for device in meaning.list_devices(file):
            is_taken = any(other.address == device.address and other.key != device.key for other in world.offered)
            if is_taken or device.key in world.witnesses or device.address in revoked_addresses:
                return False

        return _suits_gateway(file)

    def _can_provide_key(self, person: str, file: Tables, hub: str) -> bool:
        """Return whether the hub has the file's guest-key, or the person can give it that."""
        key = meaning.find_hub_key(file, hub)
        holders = {name for name, node in self.world.nodes.items() if node.link_key == key}
        if not key:
            return self.world.nodes[hub].link_key not in self.world.retired_keys
        if key in self.world.retired_keys:
            return False
        if hub in holders:
            return True
        may_fetch = person in OWNERS and not self.world.nodes[hub].list_served()
        return key in self.world.copies[person] or (may_fetch and bool(holders))

    def _may_have_typo(self, file: Tables) -> bool:
        """Return whether an assertion names a guest that the mesh may never have had."""
        is_named = "bob-phone" in file["@bob"].get("members", ())
        return is_named and "bob-phone" not in file and not self.world.setup.has_guests

    def _may_lock_out(self, person: str, file: Tables) -> bool:
        """Return whether the person is a guest whose section, hub or right to log in isn't as on the first day."""
        team, world = self.team, self.world
        if not team.is_guest(person):
            return False
        key, first = world.own_tunnel.key, world.history[0]
        if key in world.witnesses or not all(team.has_path(person, name) for name in HOSTS):
            return True
        if any(device.key == key and device.name != OWN_DEVICE for device in team.list_served()):
            return True
        if file.get(OWN_DEVICE) != first[OWN_DEVICE] or team.hub.forwarding.guests_net != ip_network(GUEST_NET):
            return True
        for setting in ("guest-net", "guest-endpoint", "guest-key"):
            if file.get(HUB, {}).get(setting) != first[HUB][setting]:
                return True
        return not {Right(key, name, 22) for name in HOSTS} <= team.list_meant(person, file)


def _is_valid(file: Tables, *, check_assertions: bool = True) -> bool:
    try:
        parse_mesh_file(tomlkit.dumps(file).encode(), check_assertions=check_assertions)
    except ValueError:
        return False
    return True


def _list_wrong_units(file: Tables) -> list[str]:
    return [name for name in list_logins(file) if "unit" in file[name]]


def _suits_gateway(file: Tables) -> bool:
    """The gateway refuses a rule for a subnet that it doesn't advertise."""
    gateway = meaning.select_settings(file, GATEWAY)
    has_office_rule = any(OFFICE in rule for rule in gateway.get("allow", ()))
    return OFFICE in gateway.get("routes", ()) or not has_office_rule


def _list_changed_settings(old: Tables, new: Tables, node: str) -> set[str]:
    before = meaning.select_settings(old, node)
    after = meaning.select_settings(new, node)
    return {setting for setting in before.keys() | after.keys() if before.get(setting) != after.get(setting)}


def _is_shown(gain: Right, guest: str, plan: str) -> bool:
    """Return whether a plan shows the guest's key as new, or has a line with the guest, the port and any subnet."""
    if gain.source in plan or "TURNS FILTERING OFF" in plan:
        return True
    for line in plan.splitlines():
        listed = [ports for text in re.findall(r"ports? (\d[-\d/tcpud, ]*)", line) for ports in _PORTS.findall(text)]
        has_port = "every port" in line or any(meaning.covers(ports, gain.port, gain.protocol) for ports in listed)
        if guest in line and has_port and (gain.target != OFFICE or OFFICE in line):
            return True
    return False


@pytest.mark.parametrize("count", [80, pytest.param(600, marks=[pytest.mark.nightly, pytest.mark.timeout(3600)])])
def test_the_promises_hold_in_random_histories(
    desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    team = Team(desk, tmp_path, monkeypatch)
    run_state_machine_as_test(lambda: Promises(team), settings=settings(max_examples=count, stateful_step_count=10))


@pytest.fixture
def history(desk: Desk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Promises:
    """A history whose steps the test chooses, for the combinations that are too rare to leave to chance."""
    promises = Promises(Team(desk, tmp_path, monkeypatch))
    promises.start(SETUPS[0])
    return promises


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("word", ["", "bob-phone"])
def test_the_promises_hold_with_a_wrong_unit(history: Promises, host: str, word: str) -> None:
    history.work_with_wrong_unit("anna", host, [DeleteGuest("bob-phone")], word)


def test_the_promises_hold_if_a_hub_with_a_wrong_unit_is_to_stop_serving(history: Promises) -> None:
    no_rules = ToggleKey(HUB, "allow", "")
    history.work_with_wrong_unit("anna", HUB, [StopServing(), no_rules], "")


@pytest.mark.parametrize("trouble", [Trouble.NO_SSH, Trouble.FALLS_ASLEEP, Trouble.FULL_DISK, Trouble.HUNG_AGENT])
@pytest.mark.parametrize("hub", [HUB, SECOND_HUB])
def test_the_promises_hold_if_one_of_two_hubs_misses_an_extension_and_a_revocation(
    history: Promises, hub: str, trouble: Trouble
) -> None:
    team = history.team
    history.start(Setup("public", has_second_hub=True))
    old_checkout = team.read("bob")
    history.extend("anna", "bob-phone", 2, is_date=True, mishap=Mishap(hub, trouble, lasts=False), interruption=None)
    history.revoke_guest("anna", "revoke", "bob-phone", Mishap(hub, trouble, lasts=False), None)
    if any(device.name == "bob-phone" for device in team.list_served()):
        screen = team.run("bob", "status").screen
        assert re.search(f"{hub}: +it has not confirmed the revocation of bob-phone", screen)
        assert "Depending on" not in screen

    team.succeed("anna", "revoke bob-phone --yes")
    team.write("ci", old_checkout)
    history.apply("ci", [], None, None, cuts_off=False)
    assert {device.name for device in team.list_served()} == {OWN_DEVICE}


def test_the_promises_hold_for_protocols_and_nested_groups(history: Promises) -> None:
    team = history.team
    history.start(Setup("guest", has_second_hub=True))
    key = team.read("anna")["bob-phone"]["public-key"]

    def list_bobs_services() -> set[tuple[int, str]]:
        return {(right.port, right.protocol) for right in team.list_rights() if right[:2] == (key, "web1")}

    changes = [ToggleRule("web*", "@bob:443"), ToggleRule("@servers", "@staff:443/udp+5432/tcp")]
    history.merge_pull_request("anna", changes, None, None)
    assert list_bobs_services() == {(443, "udp"), (5432, "tcp")}
    history.invite("anna", "web9", [], None)

    history.merge_pull_request("anna", [ToggleKey("@fronts", "members", ["web*", "@servers"])], None, None)
    assert not meaning.has_cycle(history.world.history[-1])
    history.merge_pull_request("anna", [DeleteItem("@staff", "members", "@bob")], None, None)
    assert list_bobs_services() == set()

    history.apply("anna", [ToggleRule("*", "anna-*:22"), ToggleRule("*", "anna-*:22/udp")], None, None, cuts_off=False)
    assert all(team.has_path("anna", host) for host in HOSTS), "ssh needs TCP"


@pytest.mark.parametrize("kind", [CutOffGuests, RetireGuests, EraseGuestKey])
def test_a_node_refuses_work_that_belongs_to_another_unit(history: Promises, kind: type) -> None:
    """wesher-owner doesn't send these, but an earlier version does."""
    hub = history.team.hub
    if kind is EraseGuestKey:
        request = kind(public_key=parse_public_key(hub.link_key))
    else:
        request = kind(keys=(parse_public_key(history.team.list_served()[0].key),))

    done = hub.run(["wesher", "rpc", "--unit", "wesher@main"], encode(request))
    assert "wesher.service" in decode(done.output, Refusal).text


def test_rules_and_guests_change_without_restarts(history: Promises) -> None:
    team = history.team
    restarts = {name: node.restarts for name, node in team.world.nodes.items()}

    history._edit("anna", [ToggleRule("*", "anna-*:443")])
    plan = team.run("anna", "plan").out
    assert f"Changed at once, without a restart: {', '.join(sorted(HOSTS))}\n" in plan
    assert "Changed in turns" not in plan

    for words in ("apply --yes", team.make_guest_command("anna", "anna-pad"), "revoke anna-pad --yes"):
        done = team.run("anna", words)
        assert done.status == 0
        assert "testing the tunnels" not in done.screen
    team.succeed("anna", "plan")
    assert {name: node.restarts for name, node in team.world.nodes.items()} == restarts


def test_names_come_and_go_without_changing_any_right(history: Promises) -> None:
    _route_bob_to_office(history)
    rights = history.team.list_rights()
    aliases = ToggleKey("*", "aliases", ["wiki=web1", "nas=192.168.7.20"])
    split_dns = ToggleKey(HUB, "split-dns", ["office.example=192.168.7.1"])

    for edit, hub_has in ((aliases, {"aliases"}), (split_dns, {"aliases", "split-dns"}), (aliases, {"split-dns"})):
        history.apply("anna", [edit], None, None, cuts_off=False)
        published = history.world.nodes[HUB].published
        assert {setting for setting in ("aliases", "split-dns") if published[setting]} == hub_has
        assert history.team.list_rights() == rights


@pytest.mark.parametrize("trouble", [Trouble.REFUSES_RULES, Trouble.HELPER_DIES])
def test_a_helper_that_fails_to_reload_opens_nothing_and_still_closes(history: Promises, trouble: Trouble) -> None:
    changes = [ToggleRule("web*", "@bob:443"), ToggleRule("web*", "@bob:22")]
    history.apply("anna", changes, Mishap("web1", trouble, lasts=True), None, cuts_off=False)
    assert history.world.nodes["web1"].published["allow"] == "anna-*:22"


def test_the_record_names_a_guest_through_new_rules_and_its_revocation(history: Promises) -> None:
    history.audit("anna", "bob-phone", None)
    history.apply("anna", [ToggleRule(HUB, "@bob:22")], None, None, cuts_off=False)
    history.audit("anna", "bob-phone", Mishap("web1", Trouble.NO_SSH, lasts=False))
    history.team.succeed("anna", "revoke bob-phone --yes")

    answer = json.loads(history.team.run("anna", "connections --json --from bob-phone").out)
    admitted = {(entry["node"], entry["port"], entry["count"]) for entry in answer["connections"] if entry["admitted"]}
    assert admitted == {("web1", 443, 2), (HUB, 22, 1)}
    assert {gap["reason"] for gap in answer["gaps"]} == {"unrouted"}  # no node admits a guest any more


@pytest.mark.parametrize("removal", REMOVALS, ids=repr)
def test_no_removal_gives_anybody_more_in_a_mesh_whose_guests_use_a_subnet(history: Promises, removal: Edit) -> None:
    _route_bob_to_office(history)
    history.take_away("anna", [removal], None)


@pytest.mark.parametrize("section", [GATEWAY, "@gateways"])
def test_nor_does_removing_the_only_gateway(history: Promises, section: str) -> None:
    team = history.team
    _route_bob_to_office(history)
    file = team.read("anna")
    file["@gateways"] = {"members": [GATEWAY]}
    file[section]["routes"] = file[GATEWAY].pop("routes")
    del file["*"], file["db*"], file["ci-*"]  # so that no rules are left for the gateway's name
    team.write("anna", file)
    team.succeed("anna", "apply --yes")

    before = team.list_grants()
    team.succeed("anna", f"remove {GATEWAY} --yes")
    assert "gains" not in team.run("anna", "plan").out
    team.run("anna", "apply --yes")
    assert not team.list_grants() - before


def _route_bob_to_office(history: Promises) -> None:
    """Have the hub accept the office's subnet, in which only Bob has a right."""
    changes = [ToggleKey(HUB, "accept-routes", [OFFICE]), ToggleRule("*", "anna-*:22"), ToggleRule(HUB, "anna-*:22")]
    history.apply("anna", [*changes, ToggleRule(GATEWAY, "anna-mac:5432")], None, None, cuts_off=False)
    history.team.succeed("anna", "plan")
