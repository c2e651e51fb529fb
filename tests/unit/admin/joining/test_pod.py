"""The settings that a pod takes from its token. tests/kubernetes has the pods themselves."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.lab.owner import Owner
from wesher.admin.joining.pod import write_pod_files
from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation, TokenContact
from wesher.common.config.options import Contact
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import read_variables

OWNER, OTHER = Owner(), Owner(bytes(32))
RULES = {"WESHER_ALLOW": "none"}


def make_token(prefix: str = "web-", expires_at: int = 0) -> Invitation:
    grant = Grant.make_unsigned(prefix, ip_network("10.9.0.0/18"), expires_at)
    grant = replace(grant, signature=OWNER.sign(grant.signed.statement).signature)
    contacts = TokenContact("db1", "192.0.2.1"), TokenContact("db1", "2001:db8::1"), TokenContact("db2", "::1", 6379)
    return Invitation(
        bytes(32), contacts, str(OWNER.net), 7946, 51820, "lab", (OTHER.public_key, OWNER.public_key), grant
    )


def start(directory: Path, token: Invitation, config_map: dict[str, str]) -> Settings:
    """Return what the agent and the helper would start with."""
    write_pod_files(str(directory), token, config_map, "web-1")
    output = subprocess.check_output(["sh", "-aec", ". ./settings; env"], cwd=directory, env=config_map, text=True)
    return Settings(read_variables(output))


def test_a_pod_obeys_only_the_signer_and_opens_no_port_on_loopback(tmp_path: Path) -> None:
    settings = start(tmp_path, make_token(), RULES)
    assert settings.parse("owner") == (OWNER.public_key,)
    assert settings.get_text("address-range") == "10.9.0.0/18"
    assert [*settings.parse("join")] == [Contact("192.0.2.1", 0), Contact("2001:db8::1", 0)]


def test_the_config_map_chooses_the_contacts_the_suffix_and_further_owners(tmp_path: Path) -> None:
    own = {"WESHER_JOIN": "db3, db4", "WESHER_HOSTS_SUFFIX": "mesh", "WESHER_OWNER": f"{OWNER.option},{OTHER.option}"}
    assert own.items() <= start(tmp_path, make_token(), own | {"WESHER_ALLOW": ""}).variables.items()


@pytest.mark.parametrize(
    ("token", "config_map", "subject"),
    [
        (make_token(), {}, "WESHER_ALLOW"),
        (make_token(), {"WESHER_ALLOW": "db1:80, 443/tcp"}, "443/tcp"),
        (make_token("api-"), RULES, "api-"),
        (make_token(expires_at=1), RULES, "expired"),
        (make_token(), RULES | {"WESHER_OWNER": OTHER.option}, "not signed"),
        (make_token(), RULES | {"WESHER_OVERLAY_NET": "10.70.0.0/16"}, "WESHER_OVERLAY_NET"),
        (replace(make_token(), hosts_suffix="cluster.local"), RULES, "cluster.local"),
    ],
)
def test_a_token_that_does_not_fit_the_pod_writes_nothing(
    tmp_path: Path, token: Invitation, config_map: dict[str, str], subject: str
) -> None:
    with pytest.raises((CommandError, ValueError), match=subject):
        start(tmp_path, token, config_map)
    assert [*tmp_path.iterdir()] == []
