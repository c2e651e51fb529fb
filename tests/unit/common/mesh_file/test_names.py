"""The settings `aliases` and `split-dns`, on their own and in a mesh file."""

from __future__ import annotations

import re
from dataclasses import replace
from ipaddress import ip_address

import pytest

from wesher.common.config.changes import check_settings
from wesher.common.config.names import MAX_ALIASES, parse_aliases, parse_split_dns
from wesher.common.config.options import describe_value
from wesher.common.config.start_options import build_pinned
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.warden.options import Alias

FILE = f"""
overlay-net = "10.70.0.0/16"
owners = ["ssh-ed25519 {describe_value((bytes(range(32)),))} anna"]
["@ops"]
members = ["carl", "ops-*"]
aliases = ["git=web1"]
split-dns = ["corp=192.168.7.1"]
[web1]
ssh = "web1"
guest-net = "10.63.0.0/24"
guest-endpoint = "45.33.1.1"
["mail.example.org"]
ssh = false
[bob-phone]
guest-of = "web1"
public-key = "IiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiIiI="
address = "10.63.0.2"
["*"]
"""


def test_both_are_read_as_people_write_them_and_survive_being_stored() -> None:
    aliases = parse_aliases("Wiki=WEB1, nas=192.168.7.20,v6=FD00:7::0020,wiki=web1")
    assert aliases[:2] == (Alias("wiki", "web1"), Alias("nas", address=ip_address("192.168.7.20")))
    assert describe_value(aliases) == "wiki=web1,nas=192.168.7.20,v6=fd00:7::20"

    domains = parse_split_dns("*.Office.Example.=10.1.0.1+10.1.0.2,.lan=10.1.0.2+10.1.0.1")
    assert describe_value(domains) == "office.example=10.1.0.1+10.1.0.2,lan=10.1.0.2+10.1.0.1"


def test_sections_add_to_each_other() -> None:
    file = parse_mesh_file(f'{FILE}aliases = ["wiki=web1"]'.encode())
    assert [alias.name for alias in file.select("carl").aliases] == ["git", "wiki"]
    assert [alias.name for alias in file.select("web1").aliases] == ["wiki"]
    assert file.aliases.keys() == {"git", "wiki"}


@pytest.mark.parametrize(
    ("setting", "item", "error"),
    [
        ("aliases", "wiki", "use NAME=NODE"),
        ("aliases", "wiki.mesh=web1", "write wiki=web1"),
        ("aliases", "192.168.7.20=nas", "put the name first"),
        ("aliases", "localhost=web1", "cannot be an alias"),
        ("aliases", "wiki=web*", "not the name of one node"),
        ("aliases", "wiki=web1:443", "not the name of one node"),
        ("aliases", "wiki=@ops", "not the name of one node"),
        ("aliases", "wiki=web1.mesh", "write wiki=web1"),
        ("aliases", "nas=192.168.7.0/24", "not a valid IP address"),
        ("aliases", "nas=192.168.7.20:445", "without a port"),
        ("aliases", "nas=192.168.7", "not a valid IP address"),
        ("aliases", "nas=127.0.0.1", "no host in a subnet"),
        ("aliases", "git=carl", "stands for both web1 and carl"),
        ("aliases", "code=git", "write code=web1"),
        ("aliases", "db=db.example.org", "that node's name already"),
        ("aliases", "WEB1=192.168.7.20", "a device called web1"),
        ("aliases", "carl=web1", "a device called carl"),
        ("aliases", "mail=web1", "a device called mail.example.org"),
        ("aliases", "bob-phone=web1", "a device called bob-phone"),
        ("aliases", "phone=bob-phone", "stands for a guest"),
        ("aliases", "phone=10.63.0.2", "stands for a guest"),
        ("split-dns", "office.example", "names no resolver"),
        ("split-dns", "192.168.7.1=office.example", "not a valid domain"),
        ("split-dns", ".=192.168.7.1", "not a valid domain"),
        ("split-dns", "office.mesh=192.168.7.1", "no resolver is asked"),
        ("split-dns", "corp=192.168.7.2", "with + between its resolvers"),
        ("split-dns", "office.example=ns1", "not a valid IP address"),
        ("split-dns", "office.example=192.168.8.1", "different resolvers"),
    ],
)
def test_a_mistake_is_named_with_its_line(setting: str, item: str, error: str) -> None:
    with pytest.raises(ValueError, match=rf"^line \d+: .*{re.escape(error)}"):
        parse_mesh_file(f'{FILE}{setting} = ["{item}"]'.encode())


def test_the_most_aliases_fit_into_one_variable() -> None:
    items = [f"{number:a>63}={'n' * 62 + '.n'}" for number in range(MAX_ALIASES + 1)]
    assert len(describe_value(parse_aliases(",".join(items[1:])))) < 120 << 10
    with pytest.raises(ValueError, match="too many"):
        parse_aliases(",".join(items))


def test_only_one_mesh_on_a_host_has_names_in_mesh() -> None:
    options = check_settings({})
    assert build_pinned("web1", options).extra_suffix == "mesh"
    assert build_pinned("web1", replace(options, interface="lab")).extra_suffix == ""
    assert build_pinned("web1", replace(options, hosts_suffix="corp")).extra_suffix == ""
