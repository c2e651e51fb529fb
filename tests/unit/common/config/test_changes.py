"""What `wesher set` accepts, what it writes, and what it prints."""

from __future__ import annotations

import shlex

import pytest

from wesher.admin.joining.settings import merge_settings, strip_join_settings
from wesher.common.config.changes import (
    SETTABLE,
    apply_changes,
    check_changes,
    list_changes,
    list_settings,
    parse_changes,
)
from wesher.common.config.options import DAEMON_OPTIONS, HELPER_OPTIONS
from wesher.common.service.instance import read_variables


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["acept-routes=10.1.0.0/16"], "there is no setting 'acept-routes'; did you mean accept-routes"),
        (["WESHER_LOG_LEVEL=debug"], "did you mean log-level"),
        (["advertise-routes=10.1.0.0/16"], "did you mean routes"),
        (["zzz=1"], "`wesher set --help` lists them"),
        (["mtu", "1300"], "mtu needs a value; write mtu=BYTES, or mtu= for the default"),
        (["join=a", "join=b"], "join is given twice"),
        (["mtu=large"], "mtu: 'large' is out of range"),
        (["no-relay=maybe"], "no-relay: 'maybe' is not a valid boolean"),
        (["unsigned=go1"], "--unsigned requires --owner"),
        (["address=10.0.0.7"], "set --static-addresses"),
        (["overlay-net=fd00::/64", "mtu=1000"], "too small for the IPv6 overlay"),
        (["routes=fd00:7::/64"], "differ in IP version"),
        (["bind-addr=192.0.2.1", "bind-iface=eth0"], "set only one of them"),
        (["metrics=overlay:7946"], "--metrics and gossip both use port 7946"),
        *(([f"node-name=a{one}b"], "leave out spaces, quotes") for one in " \t\n\r'\"$`\\;#é"),
    ],
)
def test_a_mistake_is_named(words: list[str], error: str) -> None:
    with pytest.raises(ValueError, match=error):
        check_changes({}, parse_changes(words))


OWNED = {"WESHER_OWNER": "AAAAC3NzaC1lZDI1NTE5AAAAI" + "A" * 43}


@pytest.mark.parametrize(
    "word",
    [
        *(f"node-name={name}" for name in ("a,b", "web*", "a/b", "a@b", "a:b", "-a", "a..b", "localhost", "1234")),
        *(f"join={host}" for host in (",", "a..b", "root@db1", "10.0.0.256", "10.0.0.0/24", "0.0.0.0", "db1,ff02::1")),
        *("hosts-suffix=localhost", "bind-addr=224.0.0.1", "bind-iface=eth0,eth1", "metrics=255.255.255.255:80"),
        *("unsigned=go*", "unsigned=all,go1", "allow=10.0.0.0/8", "allow=web1=80"),
        *("cluster-port=51820", "wireguard-port=7946"),
    ],
)
def test_a_value_that_cannot_work_is_refused(word: str) -> None:
    with pytest.raises(ValueError, match=word.partition("=")[0]):
        check_changes(OWNED, parse_changes([word]))


@pytest.mark.parametrize(
    "word",
    [
        *("node-name=", "node-name=Web_1.example.org", "node-name=192.0.2.1", "hosts-suffix=home.arpa", "join="),
        *("join=db1,db2.example.org.:7000,localhost:7947,[fe80::1%eth0]:7946,192.0.2.1", "bind-addr=0.0.0.0"),
        *("bind-iface=eth0.7", "metrics=overlay:17946", "unsigned=all", "unsigned=go1,go2", "allow=*:22,web.dc1-*"),
    ],
)
def test_an_unusual_value_that_works_is_accepted(word: str) -> None:
    check_changes(OWNED, parse_changes([word]))


def test_an_odd_value_that_a_node_already_has_blocks_no_other_change() -> None:
    odd = {"WESHER_NODE_NAME": "a/b", "WESHER_JOIN": "a..b"}
    assert check_changes(odd, odd | {"WESHER_MTU": "1300"}).mtu == 1300


def test_a_change_is_described_with_its_old_and_new_value() -> None:
    settings = {"WESHER_JOIN": "db1", "WESHER_NO_RELAY": "1", "WESHER_KEEPALIVE": "25"}
    changes = parse_changes(["join+=db2", "no-relay=", "mtu=1380", "keepalive=25", "node-name=web1"], settings)
    found = list_changes(settings, changes)
    assert [f"{one.option.name}: {one.describe(one.old)} -> {one.describe(one.new)}" for one in found] == [
        "join: db1 -> db1,db2",
        "no-relay: 1 -> 0 (default)",
        "mtu: 1420 (default) -> 1380",
        "node-name: (default) -> web1",
    ]


def test_keys_users_sockets_and_files_are_refused_without_repeating_the_value() -> None:
    names = {option.name for option in (*DAEMON_OPTIONS, *HELPER_OPTIONS)}
    refused = {"cluster-key", "init", "interface", "user", "agent-uid", "listen", "helper-socket", "ip-as-name"}
    refused |= {"no-etc-hosts", *(name for name in names if name.endswith(("-dir", "-file")))}
    assert names - SETTABLE.keys() == refused
    for name in refused:
        with pytest.raises(ValueError, match=f"^{name} cannot be set with this command") as caught:
            parse_changes([f"{name}=secret"])
        assert "secret" not in str(caught.value)


def test_the_printed_settings_are_those_that_differ_from_the_defaults_and_can_be_pasted() -> None:
    kept = {"WESHER_JOIN": "a,[fd00::1]:7946", "WESHER_NO_RELAY": "yes", "WESHER_UNSIGNED": "db*"}
    defaults = {"WESHER_MTU": "1420", "WESHER_STATIC_ADDRESSES": "0", "WESHER_ROUTES": ""}
    words = [*list_settings(kept | defaults | {"WESHER_JOIN": "a, [fd00::1]:7946", "WESHER_CLUSTER_KEY": "secret"})]
    assert words == ["join='a,[fd00::1]:7946'", "no-relay=yes", "unsigned='db*'"]
    assert parse_changes(shlex.split(" ".join(words))) == kept


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        ("", ""),
        ("# mine\n#WESHER_JOIN=old\nWESHER_JOIN_X=1", "# mine\n#WESHER_JOIN=old\nWESHER_JOIN_X=1"),
        ("WESHER_JOIN=a\nWESHER_MTU=1300\n  WESHER_JOIN = 'b'\r\n", "WESHER_MTU=1300\n"),
        ("WESHER_JOIN=a,\\\nb\nWESHER_MTU=1300\n", "WESHER_MTU=1300\n"),
        ("WESHER_MTU=1300\\\n", "WESHER_MTU=1300\\\n"),
    ],
)
def test_a_change_replaces_every_line_of_its_variable_and_no_other(text: str, rest: str) -> None:
    assert apply_changes(text, {"WESHER_JOIN": ""}) == rest
    changed = apply_changes(text, {"WESHER_JOIN": "new"})
    assert changed.startswith(rest)
    assert read_variables(changed) == read_variables(rest) | {"WESHER_JOIN": "new"}


def test_a_line_of_wesher_join_keeps_its_mark_until_it_is_changed() -> None:
    joined = merge_settings("file", "", {"WESHER_JOIN": "db1.example", "WESHER_CLUSTER_PORT": "7947"}, {})
    changed = apply_changes(joined, {"WESHER_JOIN": "db2.example"})
    assert read_variables(changed) == {"WESHER_JOIN": "db2.example", "WESHER_CLUSTER_PORT": "7947"}
    assert strip_join_settings(changed) == "WESHER_JOIN=db2.example\n"


def test_a_plus_adds_to_a_list_without_repeating_an_item() -> None:
    settings = {"WESHER_ALLOW": "web*:80+443, db1"}
    assert parse_changes(["allow+=db1,desk:22"], settings) == {"WESHER_ALLOW": "web*:80+443,db1,desk:22"}
    assert parse_changes(["join+=a"], settings) == {"WESHER_JOIN": "a"}
    with pytest.raises(ValueError, match="mtu is not a list"):
        parse_changes(["mtu+=1"], settings)


def test_an_item_is_removed_only_if_it_is_there_and_that_opens_nothing() -> None:
    settings = {"WESHER_ALLOW": "web*:80+443, db1", "WESHER_JOIN": "a"}
    changes = parse_changes(["allow-=db1", "allow+=ci", "join-=a"], settings)
    assert changes == {"WESHER_ALLOW": "web*:80+443,ci", "WESHER_JOIN": ""}
    for word, reason in ("allow-=web*:80", "has no item"), ("allow-=db1,web*:80+443", "every port"), ("mtu-=1", "list"):
        with pytest.raises(ValueError, match=reason):
            parse_changes([word], settings)


@pytest.mark.parametrize("item", ["192.168.7.9", "192.168.7.9/32", "192.168.7.9/32=gw1+gw2"])
def test_a_route_is_removed_by_its_subnet_however_it_was_written(item: str) -> None:
    settings = {"WESHER_ACCEPT_ROUTES": f"{item},192.168.8.0/24=gw1"}
    changes = parse_changes(["accept-routes-=192.168.7.9/32"], settings)
    assert changes == {"WESHER_ACCEPT_ROUTES": "192.168.8.0/24=gw1"}
    for word in ("accept-routes-=192.168.8.0/25", "accept-routes-=192.168.8.0/24=gw2"):
        with pytest.raises(ValueError, match="has no item"):
            parse_changes([word], settings)
