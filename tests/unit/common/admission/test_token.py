"""The token of `wesher invite`: what goes in comes out, and a damaged one is refused in a sentence."""

from __future__ import annotations

import hashlib
import textwrap
from base64 import urlsafe_b64encode
from dataclasses import replace
from ipaddress import ip_network

import msgpack
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from wesher.common.admission.grants import Grant
from wesher.common.admission.token import Invitation, TokenContact, decode_token, encode_token

KEY = bytes(range(32))
INVITATION = Invitation(
    KEY, (TokenContact("web1", "192.0.2.11"), TokenContact("web2", "2001:db8::2")), "10.88.0.0/16", 7946, 51820
)
TOKEN = encode_token(INVITATION)
VALID = [1, "", b"", KEY, b"", [], [["web1", "192.0.2.11"]], "10.88.0.0/16", 7946, 51820, ""]


def seal(content: object) -> str:
    """Return a token with any content, and the right checksum."""
    packed = msgpack.packb(content)
    return f"wesher1_{urlsafe_b64encode(packed + hashlib.sha256(packed).digest()[:4]).decode().rstrip('=')}"


ports = st.integers(1, 65535)
ranges = st.sampled_from(["10.88.16.0/20", "fd88::4000/114"]).map(ip_network)
invitations = st.builds(
    Invitation,
    cluster_key=st.binary(min_size=32, max_size=32),
    contacts=st.lists(
        st.builds(TokenContact, st.just("web1"), st.ip_addresses().map(str), st.integers(0, 65535)),
        min_size=1,
        max_size=5,
    ).map(tuple),
    overlay_net=st.sampled_from(["10.0.0.0/8", "fd00::/8"]),
    cluster_port=ports,
    wireguard_port=ports,
    hosts_suffix=st.sampled_from(["", "mesh.example"]),
    owners=st.sets(st.binary(min_size=32, max_size=32), max_size=4).map(lambda owners: tuple(sorted(owners))),
    grant=st.none()
    | st.builds(Grant, st.just("web-"), ranges, st.binary(min_size=32, max_size=32), st.just(bytes(64))),
)


@given(invitations)
def test_a_token_has_the_whole_invitation(invitation):
    """A new node needs nothing else."""
    token = encode_token(invitation)
    assert decode_token(token) == invitation
    assert token.isascii()
    assert token.replace("_", "").replace("-", "").isalnum()  # a double click selects it, and a shell keeps it


@pytest.mark.parametrize(
    "pasted",
    [
        f"On the new machine …\n\n  {TOKEN}  \n\nEveryone …",  # the whole output of `wesher invite`
        f"root@db1:~# wesher invite\r\n{TOKEN}\r\nroot@db1:~# ",
        f"'{TOKEN}'",
        f"\x1b[1m{TOKEN}\x1b[0m",
        textwrap.fill(TOKEN, 40),
        textwrap.indent(textwrap.fill(TOKEN, 72), "> ", lambda _: True),  # quoted in a letter
        TOKEN[:50] + "\nwesher: error: the token is incomplete\n" + TOKEN,
        TOKEN.encode("utf-16").decode("latin-1"),
        f"{TOKEN}{'x' * 100_000}",
    ],
)
def test_a_token_is_found_in_whatever_was_pasted(pasted):
    """Terminals and mail programs break long lines, and a user may copy too much."""
    assert decode_token(pasted) == INVITATION


def test_a_long_dash_in_a_token_stands_for_two_short_ones():
    """Word processors and chat programs replace them."""
    invitation = replace(INVITATION, cluster_key=bytes.fromhex("efbefb") * 10 + bytes(2))
    token = encode_token(invitation)
    assert "--" in token
    assert decode_token(token.replace("--", "\N{EM DASH}")) == invitation


@given(st.integers(len("wesher1_"), len(TOKEN) - 1), st.sampled_from("AZaz09-_"))
def test_a_token_with_a_wrong_character_is_refused(position, character):
    """Otherwise the node would begin with a wrong key, and never reach the others."""
    damaged = TOKEN[:position] + character + TOKEN[position + 1 :]
    if damaged[:-1] != TOKEN[:-1]:  # some bits of the last character have no meaning
        with pytest.raises(ValueError, match="the token is incomplete; copy the line again"):
            decode_token(damaged)


@pytest.mark.parametrize("length", [0, 7, 8, 9, 20, len(TOKEN) - 2])
def test_a_token_that_was_cut_is_refused(length):
    """The end of a long line is easily lost."""
    with pytest.raises(ValueError, match="copy th"):
        decode_token(TOKEN[:length])


def test_a_token_of_a_newer_version_is_refused():
    """Its content may have another form."""
    with pytest.raises(
        ValueError, match="this token needs a newer wesher; install the version that the other nodes run"
    ):
        decode_token(TOKEN.replace("wesher1_", "wesher2_"))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *((3, key) for key in (b"short", "text" * 8)),
        *(
            (5, owners)
            for owners in (7, "text", [b"short"], ["text" * 8], [KEY, KEY], [bytes([n] * 32) for n in range(5)])
        ),
        *((6, contacts) for contacts in (7, [], [["web1"]], [["web 1", "192.0.2.1"]], [["web1", "name"]])),
        *((6, [[name, "192.0.2.1"]]) for name in (7, b"web1")),
        (6, [["web1", "fe80::1%\nWESHER_SANDBOX=off"]]),  # the address becomes a line of a file with settings
        *((7, net) for net in ("10.0.0.0/33", None)),
        *((port, number) for port in (8, 9) for number in (0, "x", 65536)),
        *((10, suffix) for suffix in ("a b", 1)),
    ],
)
def test_wrong_content_is_refused_although_its_checksum_is_right(field, value):
    """A token can come from anyone."""
    assert decode_token(seal(VALID)).overlay_net == "10.88.0.0/16"
    changed = [*VALID]
    changed[field] = value
    with pytest.raises(ValueError, match="needs a newer wesher"):
        decode_token(seal(changed))


@pytest.mark.parametrize("name", ["", "two words", "web*", "$(reboot)", "a\nWESHER_SANDBOX=off", b"web1", 7])
def test_an_invalid_name_for_the_new_node_is_refused(name):
    """It becomes a line of a file that a shell may read."""
    assert decode_token(seal([*VALID, "web1"])).node_name == "web1"
    with pytest.raises(ValueError, match="needs a newer wesher"):
        decode_token(seal([*VALID, name]))


@given(
    st.recursive(
        st.none() | st.integers(-(1 << 63), (1 << 64) - 1) | st.binary(max_size=40) | st.text(max_size=9),
        st.lists,
        max_leaves=9,
    )
)
@example([0, 1, 0, 0, 0, 0, 1, 0, 0, 0, 0])  # a name prefix without an address range
@example(dict.fromkeys("abcdefghijk"))  # as many keys as a token has items
def test_any_other_content_is_refused(content):
    """No content causes another error."""
    with pytest.raises(ValueError, match="needs a newer wesher"):
        decode_token(seal(content))
