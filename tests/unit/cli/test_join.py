"""The argument of `wesher join`. tests/deploy/test_join.py and tests/e2e/test_join_by_hand.py really join."""

from __future__ import annotations

import base64
import os
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.lab.owner import Owner
from tests.unit.cli.saved_state import KEY
from tests.unit.command_line import Run
from wesher.admin.joining import containers, join
from wesher.admin.joining.self_signing import settle_owners
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError

TOKEN = encode_token(Invitation(KEY, (TokenContact("db1", "192.0.2.1"),), "10.0.0.0/8", 7946, 51820))
OWNER, SERVER, TOKEN_KEY = (Owner(bytes([seed]) * 32, ip_network("10.0.0.0/8")) for seed in range(3))


@pytest.fixture(autouse=True)
def _as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(containers, "AGENT_UID_IN_IMAGES", os.geteuid())
    monkeypatch.setattr(os, "geteuid", lambda: 0)


@pytest.mark.root
def test_a_token_as_the_argument_is_not_taken_for_a_host(ask_daemon: Run, tmp_path: Path) -> None:
    code, _, err = ask_daemon("join", "--files", str(tmp_path), TOKEN)
    assert (code, err.startswith("wesher: warning: other users")) == (0, True), err
    assert base64.b64decode((tmp_path / "cluster-key").read_text()) == KEY


def test_a_truncated_token_as_the_argument_is_refused_as_a_token(ask_daemon: Run, tmp_path: Path) -> None:
    code, _, err = ask_daemon("join", "--files", str(tmp_path), TOKEN[:-5])
    assert (code, "from wesher1_ to its end" in err, list(tmp_path.iterdir())) == (1, True, [])


def sign_token(signer: Owner) -> Invitation:
    """Return a token for web-* to whose owners the server has added itself."""
    addresses = ip_network("10.7.0.0/18")
    grant = Grant("web-", addresses, bytes([2]) * 32, signer.grant(TOKEN_KEY, "web-", addresses).signature)
    return replace(decode_token(TOKEN), owners=(SERVER.public_key, OWNER.public_key), grant=grant)


def test_a_signed_token_brings_no_owner_but_its_signer() -> None:
    assert settle_owners(sign_token(OWNER), ()).owners == (OWNER.public_key,)
    pinned = bytes(range(32)), OWNER.public_key
    assert settle_owners(sign_token(OWNER), pinned).owners == pinned
    with pytest.raises(CommandError, match="not signed by an owner in --owner"):
        settle_owners(sign_token(SERVER), pinned)
    with pytest.raises(CommandError, match="not signed by its owner"):
        settle_owners(sign_token(TOKEN_KEY), ())


def test_a_whole_public_key_after_owner_is_explained(ask_daemon: Run) -> None:
    code, _, err = ask_daemon("join", "--owner", "ssh-ed25519", OWNER.option)
    assert (code, "use the second word" in err) == (1, True), err


def test_a_host_that_has_joined_refuses_a_token_if_it_obeys_somebody_else_too(
    ask_daemon: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    service = Mock(interface="wgoverlay", settings_file=str(tmp_path / "settings"))
    service.unit.options = Settings()
    service.read_settings.return_value = ""
    service.get_option = lambda name: "web-1" if name == "WESHER_NODE_NAME" else ""
    service.find_setting = lambda name, _: f"{OWNER.option},{SERVER.option}" if name == "WESHER_OWNER" else ""
    monkeypatch.setattr(join, "find_service", lambda _: service)
    monkeypatch.setattr(join, "settle_trial", Mock())
    code, _, err = ask_daemon("join", encode_token(sign_token(OWNER)))
    assert (code, "the token has a different owner" in err, service.read_status.called) == (1, True, False)
