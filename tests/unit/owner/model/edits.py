"""What people do to a mesh file: sensible changes, typos, and the tricks of a hostile commit."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Protocol

from hypothesis import strategies as st

from tests.unit.owner.model.expiry import SetExpiry
from tests.unit.owner.model.meaning import GATEWAY, HUB, OFFICE, SPARE_HUB, Tables, find_hub, list_devices
from wesher.common.admission.encoding import encode_key

GUEST_NET: Final = "10.63.0.0/24"
ENDPOINT: Final = "45.33.1.1"
SECOND_GUEST_NET: Final = "10.63.8.0/24"
GUEST_NAMES: Final = ("bob-phone", "anna-mac", "bob-mac", "carl-pc")
INSTANCE: Final = "ci-7"  # a node that a token may have admitted, and that no file lists

_HUB_KEYS: Final = ("guest-net", "guest-endpoint", "guest-key")


def make_guest_key(seed: object) -> str:
    return encode_key(sha256(repr(seed).encode()).digest())


@dataclass(frozen=True)
class ToggleRule:
    section: str
    rule: str

    def apply(self, file: Tables) -> None:
        section = file.setdefault(self.section, {})
        rules = set(section.get("allow", ())) ^ {self.rule}
        section["allow"] = sorted(rules)


@dataclass(frozen=True)
class ToggleKey:
    """Give a key this value or, if it has that already, delete it."""

    section: str
    key: str
    value: object

    def apply(self, file: Tables) -> None:
        section = file.setdefault(self.section, {})
        if section.get(self.key) == self.value:
            del section[self.key]
        else:
            section[self.key] = deepcopy(self.value)


@dataclass(frozen=True)
class DeleteGuest:
    name: str

    def apply(self, file: Tables) -> None:
        file.pop(self.name, None)


@dataclass(frozen=True)
class DeleteSecondHub:
    name: str

    def apply(self, file: Tables) -> None:
        for key in ("second-hub", "second-public-key", "second-address"):
            file.get(self.name, {}).pop(key, None)


@dataclass(frozen=True)
class SwapNames:
    """Rename a guest. If another has that name, it gets this one's."""

    name: str
    other: str

    def apply(self, file: Tables) -> None:
        sections = {self.other: file.pop(self.name, None), self.name: file.pop(self.other, None)}
        file.update({name: section for name, section in sections.items() if section})


@dataclass(frozen=True)
class WriteGuest:
    """Write a guest's section by hand. The first addresses are those that `guest add` has handed out."""

    name: str
    key_number: int
    address_number: int

    def apply(self, file: Tables) -> None:
        hub = find_hub(file)
        file.setdefault(hub, {}).setdefault("guest-net", GUEST_NET)
        file[hub].setdefault("guest-endpoint", ENDPOINT)
        key = make_guest_key((self.name, self.key_number))
        file[self.name] = {"guest-of": hub, "public-key": key, "address": f"10.63.0.{self.address_number}"}


@dataclass(frozen=True)
class ChangeHub:
    key: str
    value: str

    def apply(self, file: Tables) -> None:
        hub = find_hub(file)
        if self.key in file.get(hub, ()):
            file[hub][self.key] = self.value


@dataclass(frozen=True)
class MoveGuests:
    """Have the other of the two hubs serve them."""

    def apply(self, file: Tables) -> None:
        old = find_hub(file)
        new = SPARE_HUB if old == HUB else HUB
        for key in _HUB_KEYS:
            if key in file.get(old, ()):
                file.setdefault(new, {})[key] = file[old].pop(key)
        for device in list_devices(file):
            file[device.name]["guest-of"] = new


@dataclass(frozen=True)
class StopServing:
    def apply(self, file: Tables) -> None:
        for device in list_devices(file):
            file.pop(device.name, None)
        section = file.get(find_hub(file), {})
        for key in _HUB_KEYS:
            section.pop(key, None)


@dataclass(frozen=True)
class HideBehindGuest:
    """Open an instance by way of a group, and add a guest of the same name."""

    rule: str

    def apply(self, file: Tables) -> None:
        WriteGuest(INSTANCE, 0, 99).apply(file)
        file["@tidy"] = {"members": [INSTANCE], "allow": [self.rule]}


@dataclass(frozen=True)
class DeleteItem:
    """Delete a rule, a route or a group's member, if it is there. The last rule leaves `allow = []`."""

    section: str
    key: str
    item: str

    def apply(self, file: Tables) -> None:
        items = file.get(self.section, {}).get(self.key) or ()
        if self.item in items:
            items.remove(self.item)
            if not items and self.key not in ("allow", "members"):
                del file[self.section][self.key]


@dataclass(frozen=True)
class StopRouting:
    """Have the gateway no longer advertise its subnet."""

    def apply(self, file: Tables) -> None:
        DeleteItem(GATEWAY, "allow", f"@bob:{OFFICE}:5432").apply(file)
        DeleteItem(GATEWAY, "allow", f"@bob:{OFFICE}:443").apply(file)
        DeleteItem(GATEWAY, "routes", OFFICE).apply(file)


class Edit(Protocol):
    def apply(self, file: Tables) -> None: ...


_guest_names: Final = st.sampled_from(GUEST_NAMES)

_FIRST_RULES: Final = (("web*", "@bob:443"), ("*", "anna-*:22"), ("db*", "web*:5432"), (GATEWAY, "anna-mac:5432"))
_RULES: Final = ("@bob:443", "anna-mac:22", "bob-phone:5432", "carl-pc", "web1:22", "hub*:443+5432")
_NEWER_RULES: Final = ("@staff:443/udp", "@staff:443/tcp+5432", "anna-*:22/udp", "@servers:*/tcp", "@staff:*")
_KEYS: Final = (
    ("web*", "accept-routes", ""),
    (HUB, "accept-routes", [OFFICE]),
    (GATEWAY, "routes", [OFFICE]),
    ("web1", "allow", ""),
    ("*", "mtu", 1380),
    ("web*", "hosts-suffix", ""),
    ("db*", "no-direct", False),
    ("@bob", "members", ["bob-phone"]),
    ("db*", "public-ports", []),
    ("*", "aliases", ["wiki=web1", "nas=192.168.7.20"]),
    ("*", "aliases", ["wiki=db1"]),
    ("hub*", "split-dns", ["office.example=192.168.7.1"]),
    ("@staff", "members", ["carl-*"]),
    ("@fronts", "members", ["hub*", "web*"]),
    ("@fronts", "members", ["web*", "@servers"]),  # a cycle
)

REMOVALS: Final[tuple[Edit, ...]] = (
    StopRouting(),
    StopServing(),
    *(DeleteGuest(name) for name in GUEST_NAMES[:2]),
    *(DeleteItem(section, "allow", rule) for section, rule in _FIRST_RULES),
    DeleteItem(HUB, "accept-routes", OFFICE),
    DeleteItem("@bob", "members", "bob-*"),
    DeleteItem("@staff", "members", "@bob"),
)
"""The edits that only take something away."""

new_rules: Final = st.builds(ToggleRule, st.sampled_from(["*", "@servers", HUB]), st.sampled_from(_NEWER_RULES))
new_expiries: Final = st.builds(SetExpiry, st.sampled_from(GUEST_NAMES[:2]), st.sampled_from([1, 0, 2, None]))

edits: Final[st.SearchStrategy[Edit]] = st.one_of(
    st.builds(DeleteGuest, _guest_names),
    st.builds(DeleteSecondHub, st.sampled_from(GUEST_NAMES[:2])),
    st.sampled_from([ToggleRule(*rule) for rule in _FIRST_RULES]),
    st.sampled_from([ToggleKey(*key) for key in _KEYS]),
    st.builds(ToggleRule, st.sampled_from(["*", "web*", GATEWAY, HUB]), st.sampled_from(_RULES)),
    new_rules,
    new_expiries,
    st.builds(SwapNames, _guest_names, _guest_names),
    st.builds(WriteGuest, _guest_names, st.integers(0, 1), st.sampled_from([2, 3, 4, 50])),
    st.sampled_from(
        [
            ChangeHub("guest-endpoint", f"{ENDPOINT}:51900"),
            ChangeHub("guest-net", "10.63.0.0/22"),
            StopServing(),
            HideBehindGuest("web1:22"),
            HideBehindGuest("web1:443"),
            ToggleRule(GATEWAY, f"@bob:{OFFICE}:443"),
        ]
    ),
)


def merge(base: Tables, ours: Tables, theirs: Tables) -> Tables:
    """Merge two versions of a file key by key. Where both have changed the same value, `theirs` wins."""
    merged = {}
    for key in {**ours, **theirs}:
        before = base.get(key)
        our_value = ours.get(key)
        their_value = theirs.get(key)
        if isinstance(our_value, dict) and isinstance(their_value, dict):
            merged[key] = merge(before or {}, our_value, their_value)
        elif their_value == before:
            merged[key] = our_value
        else:
            merged[key] = their_value
    return deepcopy({key: value for key, value in merged.items() if value is not None})
