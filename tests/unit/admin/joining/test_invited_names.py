"""Which of the names in a token a host takes by itself, and which only root can set."""

from __future__ import annotations

import re
from dataclasses import replace
from unittest.mock import Mock

import pytest

from wesher.admin.joining import invited_settings
from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import SETTINGS_FILE

INVITATION = Invitation(bytes(32), (TokenContact("db1", "192.0.2.1"),), "10.70.0.0/16", 7946, 51820, node_name="anna")


@pytest.fixture(autouse=True)
def new_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invited_settings, "has_held_key", lambda *_: False)


def select(in_token: dict[str, str], by_hand: dict[str, str]) -> Settings:
    """Return what a host that has the settings `by_hand` takes from a token."""
    service = Mock(settings_file=SETTINGS_FILE, read_settings=lambda: "")
    service.unit.options = Settings().with_values(by_hand)
    settings = {"accept-routes": "192.168.7.0/24", **in_token}
    token = encode_token(replace(INVITATION, settings=tuple(settings.items())))
    return Settings(invited_settings.select_invited_settings(service, decode_token(token), Mock()))


def test_aliases_and_a_domain_without_real_servers_need_no_consent() -> None:
    names = {"aliases": "wiki=web1,nas=192.168.7.20", "split-dns": "office.example=192.168.7.1"}
    taken = select(names, by_hand={})
    assert {name: taken.get_explicit(name) for name in names} == names


@pytest.mark.parametrize("domain", ["com", "example.com", "*.Bank.Com.", "lan", "internal", "168.192.in-addr.arpa"])
def test_any_other_domain_needs_root_to_set_it(domain: str) -> None:
    names = {"aliases": "wiki=web1", "split-dns": f"office.example=192.168.7.1,{domain}=192.168.7.1"}
    with pytest.raises(CommandError, match="nothing was changed") as refusal:
        select(names, by_hand={})

    (value,) = re.findall("`sudo wesher set split-dns='?(.*?)'?`", str(refusal.value))
    taken = select(names, by_hand={"split-dns": value})
    assert (taken.get_explicit("aliases"), taken.get_explicit("split-dns")) == ("wiki=web1", "")


def test_a_token_cannot_add_a_domain_to_roots() -> None:
    taken = select({"split-dns": "corp=192.168.7.1,com=192.168.7.1"}, by_hand={"split-dns": "corp=192.168.7.1"})
    assert taken.split_dns == ()


def test_an_alias_cannot_stand_in_for_a_server_on_the_internet() -> None:
    with pytest.raises(ValueError, match="token"):
        select({"aliases": "bank.com=web1"}, by_hand={})
