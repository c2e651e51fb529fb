"""`narrow` between two random mesh files, as the independent model (meaning.py) judges it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Final

import tomlkit
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.owner.model.edits import ENDPOINT, GUEST_NET, REMOVALS, Edit, WriteGuest, edits
from tests.unit.owner.model.expiry import FIRST_DAY, NEVER
from tests.unit.owner.model.meaning import HUB, OFFICE, Device, Right, Served, Tables, list_actual_rights
from tests.unit.owner.model.team import FIRST_FILE, HOSTS
from wesher.common.admission.encoding import encode_key
from wesher.common.config.changes import check_settings
from wesher.common.mesh_file.parser import MeshFile, parse_mesh_file
from wesher.common.node_config.config import NodeConfig
from wesher.common.node_config.narrowing import Spared, narrow
from wesher.common.policy.exit_filter import ExitFilter
from wesher.common.policy.narrowing import ACCESS_SETTINGS, leaves_open, only_narrows
from wesher.owner.fleet.guests import select_hub

NOW: Final = FIRST_DAY.timestamp()
OWNER: Final = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIBERERERERERERERERERERERERERERERERERERERERER anna"
JOINED: Final = {"WESHER_OWNER": OWNER.split()[1], "WESHER_OVERLAY_NET": "10.70.0.0/16"}

some_edits: Final = st.lists(edits | st.sampled_from(REMOVALS), max_size=4)


def make_first_file() -> Tables:
    file: Tables = {"overlay-net": "10.70.0.0/16", "owners": [OWNER], **deepcopy(FIRST_FILE)}
    for name in HOSTS:
        file.setdefault(name, {})["ssh"] = name
    file[HUB] |= {"guest-net": GUEST_NET, "guest-endpoint": ENDPOINT, "accept-routes": [OFFICE]}
    WriteGuest("anna-mac", 0, 2).apply(file)
    WriteGuest("bob-phone", 0, 3).apply(file)
    return file


def parse(file: Tables) -> MeshFile:
    return parse_mesh_file(tomlkit.dumps(file).encode(), check_assertions=False)


def edit(file: Tables, changes: Sequence[Edit]) -> Tables:
    """Return the file with those of the changes that leave it valid."""
    for change in changes:
        edited = deepcopy(file)
        change.apply(edited)
        try:
            parse(edited)
        except ValueError:
            continue
        file = edited
    return file


def configure(tables: Tables) -> dict[str, NodeConfig]:
    file = parse(tables)
    return {
        name: NodeConfig(settings=file.select(name), hub=select_hub(file, name), exit_filter=ExitFilter())
        for name in HOSTS
    }


def list_rights(configs: Mapping[str, NodeConfig]) -> set[Right]:
    running = {}
    served = []
    for name, config in configs.items():
        running[name] = {setting: config.settings.get_explicit(setting) for setting in ACCESS_SETTINGS}
        for guest in config.hub.guests:
            device = Device(guest.name.raw, encode_key(guest.public_key), str(guest.address))
            served.append(Served(name, device, [*map(str, guest.reach)]))
    return list_actual_rights(running, served)


@given(some_edits, some_edits)
def test_it_allows_only_what_both_files_do_and_twice_is_like_once(first: list[Edit], second: list[Edit]) -> None:
    old_file = edit(make_first_file(), first)
    present = configure(old_file)
    wanted = configure(edit(old_file, second))
    interim = {name: narrow(present[name], wanted[name], Spared(), NOW) for name in HOSTS}

    for name in HOSTS:  # or the node would refuse it
        assert only_narrows(present[name].settings, interim[name].settings)
        check_settings({**interim[name].settings.variables, **JOINED})

    assert list_rights(interim) <= list_rights(present)
    if not any(leaves_open(interim[name].settings, wanted[name].settings) for name in HOSTS):
        assert list_rights(interim) <= list_rights(wanted)

    expiries = {guest.public_key: guest.expires_at or NEVER for guest in wanted[HUB].hub.guests}
    assert all((guest.expires_at or NEVER) <= expiries[guest.public_key] for guest in interim[HUB].hub.guests)
    assert {name: narrow(interim[name], wanted[name], Spared(), NOW) for name in HOSTS} == interim


def test_a_hub_with_invalid_settings_still_cuts_off_its_guests() -> None:
    wanted = configure({name: section for name, section in make_first_file().items() if name != "bob-phone"})[HUB]
    present = configure(make_first_file())[HUB]
    present = replace(present, settings=present.settings.with_values({"routes": "nonsense"}))

    interim = narrow(present, wanted, Spared(), NOW)
    assert (interim.settings, [guest.name.raw for guest in interim.hub.guests]) == (present.settings, ["anna-mac"])
