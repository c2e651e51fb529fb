"""Any token survives what mail, chat and terminals do to it, in any combination."""

from __future__ import annotations

import quopri
import textwrap
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token

_PORTS = st.integers(1, 65535)
_DASHY_KEYS = st.lists(
    st.sampled_from([b"\xfb\xef\xbe\xfb", b"\xef\xbe\xfb\xef", b"\0\0\0\xff"]), min_size=8, max_size=8
)

INVITATIONS = st.builds(
    Invitation,
    cluster_key=st.binary(min_size=32, max_size=32) | _DASHY_KEYS.map(b"".join),
    contacts=st.lists(
        st.builds(
            TokenContact,
            st.from_regex("[a-z][a-z0-9-]{0,20}", fullmatch=True),
            st.sampled_from(["192.0.2.1", "2001:db8::1", "vpn.example.com"]),
            st.just(0) | _PORTS,
        ),
        min_size=1,
        max_size=5,
    ).map(tuple),
    overlay_net=st.sampled_from(["10.70.0.0/16", "fd00::/64"]),
    cluster_port=_PORTS,
    wireguard_port=_PORTS,
    hosts_suffix=st.sampled_from(["", "mesh.example"]),
    owners=st.lists(st.binary(min_size=32, max_size=32), max_size=4, unique=True).map(tuple),
    needs_rules=st.booleans(),
    node_name=st.sampled_from(["", "web-1"]),
    settings=st.sampled_from([(), (("allow", ""),), (("allow", "db*+anna:22/tcp"), ("no-relay", "1"))]),
).filter(lambda invitation: invitation.node_name or not invitation.settings)

DASHES = st.sampled_from(
    [("-", "-"), ("--", "\u2014"), ("--", "\u2013"), ("---", "\u2014"), ("-", "\u2013"), ("-", "\u2011")]
)

CHANNELS: list[Callable[[str], str]] = [
    lambda text: textwrap.indent(textwrap.fill(text, 30), "> "),
    lambda text: f"Hi,\r\n```\n{text}\n```\nBye",
    lambda text: text.replace("wesher1", "Wesher1"),
    lambda text: text.replace("_", "\\_"),
    "\u200b".join,
]


@given(INVITATIONS, DASHES, st.lists(st.sampled_from(CHANNELS), max_size=3))
def test_a_token_survives_its_way(
    invitation: Invitation, dashes: tuple[str, str], channels: list[Callable[[str], str]]
) -> None:
    text = encode_token(invitation).replace(*dashes)
    for channel in channels:
        text = channel(text)
    assert decode_token(text) == invitation


@given(INVITATIONS)
def test_a_token_survives_the_source_of_a_mail(invitation: Invitation) -> None:
    assert decode_token(quopri.encodestring(encode_token(invitation).encode()).decode()) == invitation


@given(INVITATIONS, st.data())
def test_a_token_that_is_cut_short_never_gives_another_invitation(invitation: Invitation, data: st.DataObject) -> None:
    token = encode_token(invitation).rstrip("A")  # the decoder fills a text up with those
    with pytest.raises(ValueError, match="incomplete"):
        decode_token(token[: data.draw(st.integers(len("wesher1_"), len(token) - 1))])


@pytest.mark.parametrize(
    "setting", [("unsigned", "all"), ("cluster-key-file", "/etc/shadow"), ("mtu", "1380\nPATH=/tmp"), ("later", "1")]
)
def test_a_token_carries_no_setting_that_a_mesh_file_could_not(setting: tuple[str, str]) -> None:
    contacts = (TokenContact("db1", "192.0.2.1"),)
    token = encode_token(Invitation(bytes(32), contacts, "10.70.0.0/16", 1, 2, node_name="web1", settings=(setting,)))
    with pytest.raises(ValueError, match="needs a newer wesher"):
        decode_token(token)
