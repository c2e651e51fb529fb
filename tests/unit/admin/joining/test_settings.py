"""The changes that `wesher join` makes in an environment file: it fills in what the administrator has not set."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from wesher.admin.joining.settings import merge_settings, strip_join_settings
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import read_variables

PACKAGED = (Path(__file__).parents[4] / "dist/systemd/default").read_text()
DEFAULTS = {
    "WESHER_JOIN": "",
    "WESHER_OVERLAY_NET": "10.0.0.0/8",
    "WESHER_CLUSTER_PORT": "7946",
    "WESHER_WIREGUARD_PORT": "51820",
    "WESHER_HOSTS_SUFFIX": "",
}
LAB = DEFAULTS | {"WESHER_OVERLAY_NET": "10.88.0.0/16", "WESHER_CLUSTER_PORT": "7947", "WESHER_HOSTS_SUFFIX": "lab"}
OTHER = DEFAULTS | {"WESHER_OVERLAY_NET": "fd77::/64", "WESHER_HOSTS_SUFFIX": "mesh.example"}
PATH = "/etc/default/wesher"
FILES = [
    "",
    PACKAGED,
    "WESHER_LOG_LEVEL=debug",
    "# a comment without a line break",
    "# a comment \\\nWESHER_LOG_LEVEL=debug\\\n",
    "# Windows\r\n\r\nWESHER_LOG_LEVEL=debug\r\n",
]


def merge(text: str, values: Mapping[str, str], others: Mapping[str, str] | None = None) -> str:
    return merge_settings(PATH, text, values, others or {})


def effective(text: str) -> dict[str, str]:
    """Return the values that count, as the service gets them."""
    return {name: value for name, value in read_variables(text).items() if value and name in LAB}


def given(values: Mapping[str, str]) -> dict[str, str]:
    """Return the values that are not the default."""
    return {name: value for name, value in values.items() if value != DEFAULTS[name]}


@pytest.mark.parametrize("text", [*FILES, "WESHER_CLUSTER_PORT='7946'\n"])
def test_nothing_changes_if_the_settings_are_right(text: str) -> None:
    assert merge(text, DEFAULTS) == text


@pytest.mark.parametrize("text", FILES)
def test_a_token_fills_in_what_is_not_set_and_the_next_token_replaces_it(text: str) -> None:
    """All other lines stay, to the byte."""
    first = merge(text, LAB)
    assert effective(first) == given(LAB)
    assert merge(first, LAB) == first
    second = merge(first, OTHER)
    assert effective(second) == given(OTHER)
    for changed in (first, second):
        assert strip_join_settings(changed) == text
    assert merge(second, DEFAULTS) == text


def test_a_purge_still_recognizes_the_packaged_file_after_a_join() -> None:
    """dist/release/purge.sh goes by the first line."""
    assert merge(PACKAGED, LAB).startswith("# /etc/default/wesher")


def test_a_host_keeps_the_settings_of_the_token() -> None:
    """After a token without a reachable member, `wesher join HOST` is the second try. A new token forgets the host."""
    text = merge(merge(PACKAGED, LAB), {"WESHER_JOIN": "db1"})
    assert effective(text) == given(LAB) | {"WESHER_JOIN": "db1"}
    assert merge(text, LAB) == merge(PACKAGED, LAB)


@pytest.mark.covers("T-77")
@pytest.mark.parametrize(
    "text",
    [
        "WESHER_HOSTS_SUFFIX=corp.example\n",
        "  WESHER_HOSTS_SUFFIX = 'corp.example'  ",
        'WESHER_HOSTS_SUFFIX=lab\r\nWESHER_HOSTS_SUFFIX="corp.example"\r\n',  # the last one counts
        "WESHER_HOSTS_SUFFIX=corp\\\n.example\n",
        "WESHER_MTU=1400\n# for names: \\\nWESHER_HOSTS_SUFFIX=corp.example\n",
    ],
)
def test_a_setting_of_the_administrator_stays(text: str) -> None:
    """A token without a suffix contradicts none. Another suffix does, wherever the administrator has set it."""
    assert merge(text, DEFAULTS) == text
    assert merge(text, OTHER | {"WESHER_HOSTS_SUFFIX": "corp.example"}).endswith(text)
    refusal = "has WESHER_HOSTS_SUFFIX=corp.example, but the mesh needs lab; nothing was changed"
    with pytest.raises(CommandError, match=f"^{PATH} {refusal}"):
        merge(text, LAB)
    with pytest.raises(CommandError, match=f"^the service {refusal}"):
        merge("", LAB, {"WESHER_HOSTS_SUFFIX": "corp.example"})


@pytest.mark.covers("T-77")
@pytest.mark.parametrize(
    ("name", "own"),
    [
        ("WESHER_OVERLAY_NET", "10.1.0.0/16"),
        ("WESHER_OVERLAY_NET", "nonsense"),
        ("WESHER_CLUSTER_PORT", "7000"),
        ("WESHER_WIREGUARD_PORT", "51000"),
        ("WESHER_JOIN", "web1"),
    ],
)
def test_each_setting_that_contradicts_is_named(name: str, own: str) -> None:
    """This holds for all variables that the command writes."""
    with pytest.raises(CommandError, match=re.escape(f"{PATH} has {name}={own}, but the mesh needs ")):
        merge(f"{name}={own}\n", LAB | {"WESHER_JOIN": "[192.0.2.1]"})


@pytest.mark.covers("T-77")
@pytest.mark.parametrize(
    "edit",
    [
        lambda text: text.replace("\nWESHER_HOSTS_SUFFIX=lab", "\nWESHER_HOSTS_SUFFIX=corp"),  # another value
        lambda text: text + "WESHER_HOSTS_SUFFIX=corp",
        lambda text: re.sub("#.*\n", "", text).replace("=lab", "=corp"),
    ],
)
def test_the_administrator_can_change_the_file_after_a_join(edit: Callable[[str], str]) -> None:
    """The change counts at once, and no other token changes it."""
    text = edit(merge(PACKAGED, LAB))
    assert effective(text)["WESHER_HOSTS_SUFFIX"] == "corp"
    with pytest.raises(CommandError, match=f"{PATH} has WESHER_HOSTS_SUFFIX=corp"):
        merge(text, LAB)
    assert effective(merge(text, LAB | {"WESHER_HOSTS_SUFFIX": ""}))["WESHER_HOSTS_SUFFIX"] == "corp"


def test_lines_of_join_are_known_after_other_changes() -> None:
    """The administrator may sort the file, or save it with other line ends."""
    text = merge(PACKAGED, LAB)
    pairs = re.findall("# Written.*\n.*\n", text)
    for changed in ("".join([*reversed(pairs), "WESHER_MTU=1400"]), "WESHER_MTU=1400\r\n" + text.replace("\n", "\r\n")):
        assert effective(merge(changed, OTHER)) == given(OTHER)


@pytest.mark.parametrize("empty", ["=", ' = ""', "=\nWESHER_MTU=1400\nWESHER_HOSTS_SUFFIX="])
@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_an_empty_assignment_sets_nothing(empty: str, end: str) -> None:
    """The last assignment counts, so the new line comes after it."""
    text = f"WESHER_HOSTS_SUFFIX{empty}{end}"
    assert effective(merge(text, LAB)) == given(LAB)


@pytest.mark.covers("T-77")
@pytest.mark.parametrize(
    "net", ["203.0.113.0/24", "8.0.0.0/7", "172.0.0.0/8", "100.0.0.0/8", "2000::/3", "2001:db8::/32", "fec0::/10"]
)
def test_only_the_administrator_chooses_a_public_overlay_net(net: str) -> None:
    """Otherwise this machine would send packets for servers there to the members of a stranger's mesh."""
    token = LAB | {"WESHER_OVERLAY_NET": net}
    for text in (PACKAGED, merge(PACKAGED, LAB), "WESHER_OVERLAY_NET=\n", f"#WESHER_OVERLAY_NET={net}\n"):
        with pytest.raises(CommandError, match=f"the token has the public overlay net {net}"):
            merge(text, token)
    own = f"WESHER_OVERLAY_NET={net}\n"
    assert effective(merge(own, token)) == given(token)
    assert merge("", token, {"WESHER_OVERLAY_NET": net}) == merge("", token | {"WESHER_OVERLAY_NET": ""})
    with pytest.raises(CommandError, match=f"{PATH} has WESHER_OVERLAY_NET={net}, but the mesh needs 10.88.0.0/16"):
        merge(own, LAB)


@pytest.mark.covers("T-77")
@pytest.mark.parametrize("suffix", ["debian.org", "org", "google.internal", "internal", "lan", "lab.org", "Debian.ORG"])
def test_only_the_administrator_chooses_a_suffix_in_which_servers_have_names(suffix: str) -> None:
    """With the suffix debian.org, the member `deb` of a stranger's mesh would get the packets for deb.debian.org."""
    token = LAB | {"WESHER_HOSTS_SUFFIX": suffix}
    for text in (PACKAGED, merge(PACKAGED, LAB)):
        with pytest.raises(CommandError, match=f"the token has the hosts suffix {suffix}"):
            merge(text, token)
    assert effective(merge(f"WESHER_HOSTS_SUFFIX={suffix}\n", token)) == given(token)


@pytest.mark.parametrize("net", ["10.0.0.0/8", "172.31.0.0/16", "192.168.7.0/30", "100.64.0.0/10", "fd00::/8"])
def test_a_token_can_bring_each_private_net(net: str) -> None:
    """These are the ranges of RFC 1918, RFC 6598 and RFC 4193."""
    text = merge("", LAB | {"WESHER_OVERLAY_NET": net})
    assert (read_variables(text).get("WESHER_OVERLAY_NET") or DEFAULTS["WESHER_OVERLAY_NET"]) == net
