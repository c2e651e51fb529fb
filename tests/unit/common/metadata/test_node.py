"""The metadata of a node: the exact bytes of both Go versions, the extension of this wesher, and each reason to refuse
metadata."""

from __future__ import annotations

import base64
import json
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from privhelper.bounds import Address
from wesher.common.metadata import node as node_meta
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import (
    MAX_ANNOUNCED_KEYS,
    MAX_VERSION_CHARS,
    AddressClaim,
    MetaError,
    MetaFault,
    MetaFormat,
    NodeMeta,
    decode,
    encode,
)
from wesher.common.wire.limits import MAX_SENT_META_BYTES
from wesher.version import VERSION

GOLDEN = Path(__file__).parents[3] / "golden" / "mesh"
VECTORS = {name: bytes.fromhex(data) for name, data in json.loads((GOLDEN / "gob_vectors.json").read_text()).items()}
FACTS = {fact["name"]: fact for fact in json.loads((GOLDEN / "gob_go_verdicts.json").read_text())["facts"]}
CAPTURES = json.loads((GOLDEN / "captured_meta.json").read_text())["captures"]
WITHOUT_OWNER = json.loads((GOLDEN / "announced_without_owner.json").read_text())["metadata"]

KEY = bytes(range(32))
KEY_TEXT = base64.b64encode(KEY).decode()
V4 = IPv4Address("10.221.153.165")
V6 = IPv6Address("2001:db8:c575:7277:b806:e994:13dd:99a5")

SHARED_VECTORS = {
    "v026_v4": NodeMeta(V4, KEY, MetaFormat.V02, None),
    "v026_v6": NodeMeta(V6, KEY, MetaFormat.V02, None),
    "master_v4": NodeMeta(V4, KEY, MetaFormat.V03, None),
    "master_v6": NodeMeta(V6, KEY, MetaFormat.V03, None),
}

overlay_addresses = st.ip_addresses(v=4) | st.ip_addresses(v=6).filter(lambda ip: not getattr(ip, "ipv4_mapped", None))
claims = st.builds(AddressClaim, st.integers(0, 15) | st.just(255), st.integers(0, 2**32 - 1), st.integers(0, 255))
public_keys = st.binary(min_size=32, max_size=32)
fingerprints = st.lists(st.binary(min_size=4, max_size=4), max_size=MAX_ANNOUNCED_KEYS).map(tuple)
versions = st.none() | st.from_regex(r"[0-9A-Za-z.+~_-]{1,16}", fullmatch=True)
certificates = st.none() | st.sampled_from([bytes(range(size)) for size in (32, 96, 194, 198)])
metas = st.builds(
    NodeMeta, overlay_addresses, public_keys, st.sampled_from(MetaFormat), st.none() | claims
) | st.builds(
    NodeMeta, overlay_addresses, public_keys, st.sampled_from(MetaFormat), claims, fingerprints, versions, certificates
)
MOST_NETWORKS = {
    version: tuple(AdvertisedSubnet(ip_network((2**bits - 1 - n, bits)), n % 2 == 0) for n in range(8))
    for version, bits in ((4, 32), (6, 128))
}


def refusal(data: bytes) -> str:
    with pytest.raises(MetaError) as caught:
        decode(data)
    return caught.value.fault


def with_key(key: str) -> bytes:
    """Return the metadata of a 0.3 node with this text as its key. It must be shorter than 76 bytes, so that each
    length takes one byte."""
    body = b"\xff\x82\1\4" + V4.packed + b"\1" + bytes([len(key.encode())]) + key.encode() + b"\0"
    return VECTORS["master_v4"][: -1 - 55] + bytes([len(body)]) + body


def with_address(packed: bytes) -> bytes:
    """Return the metadata of a 0.3 node with these bytes as its address."""
    body = b"\xff\x82\1" + bytes([len(packed)]) + packed + b"\1\x2c" + KEY_TEXT.encode() + b"\0"
    return VECTORS["master_v4"][: -1 - 55] + bytes([len(body)]) + body


def with_net(ip: bytes, mask: bytes) -> bytes:
    """Return the metadata of a 0.2.6 node with this IP and this mask."""
    net = b"".join(bytes([1, len(part)]) + part for part in (ip, mask))
    body = b"\xff\x82\1" + net + b"\0\1\x2c" + KEY_TEXT.encode() + b"\0"
    return VECTORS["v026_v4"][: -1 - 63] + bytes([len(body)]) + body


def encode_length(data: bytes) -> bytes:
    """Return the length of `data` as gob writes it."""
    size = len(data)
    if size < 128:
        return bytes([size])
    if size < 256:
        return b"\xff" + bytes([size])
    return b"\xfe" + size.to_bytes(2)


def with_extension(extension: bytes) -> bytes:
    """Return the metadata of a 0.3 node with these bytes in the field Wesher."""
    plain = encode(NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(0, 0)))
    before, _, _ = plain.partition(b"\x40\xff\x82\1\4")  # the message of the value: 64 bytes
    field = b"\1" + encode_length(extension) + extension
    body = b"\xff\x82\1\4" + V4.packed + b"\1\x2c" + KEY_TEXT.encode() + field + b"\0"
    return before + encode_length(body) + body


@pytest.mark.covers("C-84")
@pytest.mark.parametrize("name", SHARED_VECTORS)
def test_without_a_claim_the_bytes_are_the_same_as_in_go(name: str) -> None:
    """This holds for both forms and both address families."""
    assert encode(SHARED_VECTORS[name]) == VECTORS[name]


@pytest.mark.parametrize("name", SHARED_VECTORS)
def test_go_metadata_are_decoded_to_a_node_without_a_claim(name: str) -> None:
    """The type of OverlayAddr shows the form."""
    assert decode(VECTORS[name]) == SHARED_VECTORS[name]


def test_a_claim_is_one_more_field_after_pubkey() -> None:
    """Three things differ: the count of fields is 3, Wesher is defined as bytes, and its content is at the end."""
    expected = bytes.fromhex(
        "3d ff81 03 01 01 08 6e6f64654d657461 01 ff82 00 01 03"
        "01 0b 4f7665726c617941646472 01 ff84 00  01 06 5075624b6579 01 0c 00  01 06 576573686572 01 0a 00  00 00"
        "10 ff83 06 01 01 04 41646472 01 ff84 00 00 00"
        "40 ff82 01 04 0add99a5"
    )
    expected += b"\x01\x2c" + KEY_TEXT.encode() + bytes.fromhex("01 07  01 80 03 01020304  00")

    assert encode(NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(3, 0x01020304, 0x80))) == expected


@given(metas)
def test_decoding_undoes_encoding(meta: NodeMeta) -> None:
    """This holds for every possible node."""
    assert decode(encode(meta)) == meta


@pytest.mark.parametrize("form", MetaFormat)
@pytest.mark.parametrize("address", [V4, V6])
def test_the_longest_metadata_of_a_gateway_have_room_in_a_message(address: Address, form: MetaFormat) -> None:
    """It has eight single addresses behind it, and each other field too."""
    keys, networks = (b"aaaa",) * MAX_ANNOUNCED_KEYS, MOST_NETWORKS[address.version]
    own = address, KEY, form, AddressClaim(3, 2**32 - 1, 255)
    meta = NodeMeta(*own, keys, "1.2.3+sixteen.ch", bytes(96), address, networks, V6 if address == V4 else V4)
    assert len(encode(meta)) <= MAX_SENT_META_BYTES
    assert decode(encode(meta)) == meta


@pytest.mark.parametrize("entry", WITHOUT_OWNER, ids=lambda entry: f"{entry['form']}-{entry['address']}")
def test_the_longest_metadata_of_a_node_without_an_owner_are_the_expected_bytes(entry: dict[str, str]) -> None:
    keys = (b"aaaa", b"bbbb", b"cccc", b"dddd")
    own = ip_address(entry["address"]), KEY, MetaFormat(entry["form"]), AddressClaim(3, 200_000_000)

    assert encode(NodeMeta(*own, keys, "1.2.3+sixteen.ch")).hex() == entry["hex"]


@given(metas)
def test_metadata_without_subnets_fit_with_any_certificate(meta: NodeMeta) -> None:
    """Go nodes refuse more than 512 bytes."""
    assert len(encode(meta)) <= MAX_SENT_META_BYTES == 512


CAPTURED = [
    pytest.param(capture, node, id=f"{name}-{number}-{node['name']}")
    for name, capture in CAPTURES.items()
    for number, node in enumerate(capture["nodes"])
]


@pytest.mark.parametrize(("capture", "node"), CAPTURED)
def test_captured_metadata_have_the_known_address_and_key(capture: dict[str, object], node: dict[str, object]) -> None:
    """The metadata are from real Go nodes of both versions. WireGuard on the other nodes had these keys."""
    meta = decode(bytes.fromhex(str(node["meta"])))

    assert (str(meta.overlay_addr), meta.meta_format.value, meta.claim) == (node["overlay_addr"], capture["form"], None)
    wireguard_keys = capture["wireguard_keys"]
    assert isinstance(wireguard_keys, list)
    assert (meta.public_key.hex() in wireguard_keys) == node["seen"]


def test_the_captured_metadata_have_every_key_of_the_wireguard_tables() -> None:
    """These are the keys of the captured nodes' peers. If a key is in no metadata, the capture lacks a node."""
    for capture in CAPTURES.values():
        decoded = {decode(bytes.fromhex(node["meta"])).public_key.hex() for node in capture["nodes"]}
        assert set(capture["wireguard_keys"]) <= decoded


# Here this wesher is stricter than Go on purpose. Go goes on without an address, or with an empty mask.
STRICTER = {
    "only PubKey": MetaFault.NO_ADDRESS,
    "OverlayAddr in another case": MetaFault.NO_ADDRESS,
    "0.2 without a mask": MetaFault.NO_MASK,
}
# Go skips fields of any type. This wesher refuses the metadata if no wesher node sends the type.
OTHER_TYPES = {name for name in FACTS if "appended" in name or "before and between" in name}


@pytest.mark.parametrize("name", sorted(FACTS.keys() - STRICTER.keys() - OTHER_TYPES))
def test_metadata_mean_the_same_here_as_on_a_go_node_of_that_form(name: str) -> None:
    """The golden file has the results of both Go versions for renamed and reordered parts, wrong types, and garbage."""
    fact = FACTS[name]
    readable = {form: text for form, text in (("0.2", fact["go_0_2"]), ("0.3", fact["go_0_3"])) if text != "error"}

    if readable:
        meta = decode(bytes.fromhex(fact["hex"]))
        assert {meta.meta_format.value: f"{meta.overlay_addr} {base64.b64encode(meta.public_key).decode()}"} == readable
    else:
        assert refusal(bytes.fromhex(fact["hex"])) in set(MetaFault)


@pytest.mark.parametrize("name", sorted(OTHER_TYPES))
def test_metadata_with_a_type_that_no_wesher_sends_are_refused(name: str) -> None:
    """Each of these streams has a number as a field. No version announces one."""
    assert refusal(bytes.fromhex(FACTS[name]["hex"])) == "malformed"


@pytest.mark.parametrize("name", STRICTER)
def test_an_address_that_go_would_leave_empty_is_refused(name: str) -> None:
    """Go's decoder reports success, but the Go node then configures a useless address."""
    fact = FACTS[name]

    assert fact["go_0_2"] != "error"
    assert refusal(bytes.fromhex(fact["hex"])) == STRICTER[name]


@pytest.mark.parametrize("member", [b"IP", b"Mask"])
def test_an_ip_or_a_mask_as_text_is_refused(member: bytes) -> None:
    """Go's decoder accepts only bytes for them."""
    name = bytes([len(member)]) + member + b"\1"
    as_text = VECTORS["v026_v4"].replace(name + b"\x0a", name + b"\x0c")

    assert as_text != VECTORS["v026_v4"]
    assert refusal(as_text) == "bad_address"


def test_an_address_of_another_kind_of_marshaler_is_refused() -> None:
    """The four bytes are the same, but their type is declared as a GobEncoder. Go refuses this, too."""
    as_gob_encoder = VECTORS["master_v4"].replace(b"\xff\x83\6", b"\xff\x83\5")

    assert as_gob_encoder != VECTORS["master_v4"]
    assert refusal(as_gob_encoder) == "malformed"


@pytest.mark.parametrize("form", MetaFormat)
def test_an_unknown_field_after_pubkey_is_ignored(form: MetaFormat) -> None:
    """Here it is the extension of this wesher under another name."""
    data = encode(NodeMeta(V4, KEY, form, AddressClaim(3, 9))).replace(b"Wesher", b"Future")

    assert b"Future" in data
    assert decode(data) == NodeMeta(V4, KEY, form, None)


def test_garbage_after_the_value_is_ignored() -> None:
    """This also holds after a claim."""
    meta = NodeMeta(V6, KEY, MetaFormat.V02, AddressClaim(255, 7))

    assert decode(encode(meta) + b"\xff\xff\xff") == meta


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        pytest.param(b"", "empty", id="nothing"),
        pytest.param(b"\x05hello", "malformed", id="noise"),
        pytest.param(VECTORS["master_v4"][:-1], "malformed", id="cut off"),
        pytest.param(b"\1" * 5000, "malformed", id="too long"),
        pytest.param(VECTORS["master_zero-addr"], "no_address", id="0.3 zero address"),
        pytest.param(VECTORS["master_zero"], "no_address", id="0.3 zero"),
        pytest.param(VECTORS["v026_zero-addr"], "no_address", id="0.2 zero address"),
        pytest.param(VECTORS["v026_zero"], "no_address", id="0.2 zero"),
        pytest.param(with_address(b""), "no_address", id="0.3 address of no bytes"),
        pytest.param(with_address(b"\x0a\0\0"), "bad_address", id="0.3 address of 3 bytes"),
        pytest.param(with_address(V6.packed[:15]), "bad_address", id="0.3 address of 15 bytes"),
        pytest.param(VECTORS["master_zone"], "zoned_address", id="zone"),
        pytest.param(with_net(b"\x0a\0\0", b"\xff" * 4), "bad_address", id="0.2 IP of 3 bytes"),
        pytest.param(with_net(V4.packed, b""), "no_mask", id="0.2 mask of no bytes"),
        pytest.param(with_key(""), "no_key", id="key of no bytes"),
    ],
)
def test_refused_metadata_have_a_reason_for_the_operator(data: bytes, reason: str) -> None:
    """Each reason is a fixed word, which `wesher status` can show."""
    assert refusal(data) == reason


@pytest.mark.parametrize(
    "key",
    [
        pytest.param("x", id="junk"),
        pytest.param(KEY_TEXT[:-1], id="no padding"),
        pytest.param(KEY_TEXT + "=", id="too much padding"),
        pytest.param(KEY_TEXT + "\n", id="line break after, which Go skips"),
        pytest.param(KEY_TEXT[:20] + "\r\n" + KEY_TEXT[20:], id="line break within, which Go skips"),
        pytest.param(" " + KEY_TEXT, id="blank"),
        pytest.param(KEY_TEXT[:-2] + "9=", id="trailing bits set, which Go drops"),
        pytest.param(base64.urlsafe_b64encode(b"\xff" * 32).decode(), id="the other alphabet"),
        pytest.param(base64.b64encode(KEY[:31]).decode(), id="31 bytes"),
        pytest.param(base64.b64encode(KEY + b"\0").decode(), id="33 bytes"),
        pytest.param("ä" + KEY_TEXT[2:], id="not ASCII"),
        pytest.param("\0" + KEY_TEXT[1:], id="a null byte"),
    ],
)
def test_a_key_must_be_the_canonical_text_of_32_bytes(key: str) -> None:
    """So no two texts mean the same key. The helper and the kernel get only bytes."""
    assert refusal(with_key(key)) == "bad_key"


@given(st.binary(min_size=32, max_size=32))
def test_a_canonical_key_is_accepted(key: bytes) -> None:
    """The policy decides later whether the key is weak, or this node's own."""
    assert decode(with_key(base64.b64encode(key).decode())).public_key == key


@pytest.mark.parametrize("data", [VECTORS["master_v4in6"], with_net(b"\0" * 10 + b"\xff\xff\x0a\1\2\3", b"\xff" * 16)])
def test_a_mapped_address_is_the_ipv4_address(data: bytes) -> None:
    """Go keeps the 16 bytes, which mean the same. Both forms can have such an address."""
    assert decode(data).overlay_addr == IPv4Address("10.1.2.3")


@pytest.mark.covers("C-82")
@pytest.mark.parametrize("mask", [b"\0" * 4, b"\xff", b"\xff" * 16, b"\x0f\xf0\x0f\xf0"])
def test_the_mask_is_ignored(mask: bytes) -> None:
    """Version 0.2.6 adds a route for the whole net, so a member with the mask /0 gets all traffic there. Here it gets
    one address."""
    assert decode(with_net(V4.packed, mask)) == SHARED_VECTORS["v026_v4"]


def test_a_longer_extension_of_the_same_version_is_read() -> None:
    """A later release may add data, such as an identity. This release still reads the claim."""
    assert decode(with_extension(bytes.fromhex("01 00 0f ffffffff") + b"identity")).claim == AddressClaim(15, 2**32 - 1)


@pytest.mark.parametrize(
    "extension",
    [
        pytest.param(bytes.fromhex("02 00 03 00000009"), id="another version"),
        pytest.param(bytes.fromhex("00 00 03 00000009"), id="version 0"),
        pytest.param(bytes.fromhex("01 00 03 000000"), id="too short"),
        pytest.param(b"\1", id="only a version"),
        pytest.param(b"", id="nothing"),
        pytest.param(bytes.fromhex("01 00 10 00000009"), id="attempt 16"),
        pytest.param(bytes.fromhex("01 00 fe 00000009"), id="attempt 254"),
    ],
)
def test_an_extension_that_cannot_be_read_counts_as_missing(extension: bytes) -> None:
    """The member stays a peer, as it does on a Go node. It only has no claim."""
    assert decode(with_extension(extension)) == NodeMeta(V4, KEY, MetaFormat.V03, None)


CLAIMED = b"\1\0\3\0\0\0\7"


@pytest.mark.parametrize(
    ("rest", "keys"),
    [
        (b"", ()),
        (b"\0", ()),
        (b"\1aaaa", (b"aaaa",)),
        (b"\1aaaabbbb", (b"aaaa",)),
        (b"\2aaaabbbb", (b"aaaa", b"bbbb")),
        (b"\4aaaabbbbccccdddd", (b"aaaa", b"bbbb", b"cccc", b"dddd")),
        (b"\1aaa", ()),
        (b"\1", ()),
        (b"\5aaaabbbbccccddddeeee", ()),
    ],
)
def test_fingerprints_of_cluster_keys_follow_the_claim(rest: bytes, keys: tuple[bytes, ...]) -> None:
    """If they are missing or cut off, the claim still counts."""
    meta = decode(with_extension(CLAIMED + rest))
    assert (meta.claim, meta.key_fingerprints) == (AddressClaim(3, 7), keys)


@pytest.mark.parametrize(
    ("rest", "version"),
    [
        (b"\0\4\0051.2.3", "1.2.3"),
        (b"\1aaaa\4\0051.2.3", "1.2.3"),
        (b"\0\1\0\2\3abc\4\0051.2.3\4\0054.5.6\xff", "1.2.3"),
        (b"\0\4\0051.2.3\5\7abc", "1.2.3"),
        (b"\0\4\0051.2", None),
        (b"\0\4", None),
        (b"\0\4\0", None),
        (b"\0\4\0031 2", None),
        (b"\0\4\0031\n2", None),
        (b"\0\4\0021\n", None),
        (b"\0\4\0021\xb2", None),
        (b"\0\4\x11" + b"1" * 17, None),
        (b"\5aaaabbbbccccddddeeee\4\0051.2.3", None),
    ],
)
def test_the_version_is_a_field_after_the_fingerprints(rest: bytes, version: str | None) -> None:
    """Unknown fields are skipped. A version that is cut off, too long or no plain word counts as missing. The claim
    always counts."""
    meta = decode(with_extension(CLAIMED + rest))
    assert (meta.claim, meta.version) == (AddressClaim(3, 7), version)


UNSIGNED, SIGNED, BY_TOKEN = (bytes(range(size)) for size in (32, 96, 194))


@pytest.mark.parametrize(
    ("rest", "certificate"),
    [
        (b"\0\2\x20" + UNSIGNED, UNSIGNED),
        (b"\0\2\x60" + SIGNED, SIGNED),
        (b"\0\2\xc2" + BY_TOKEN, BY_TOKEN),
        (b"\0\4\0031.2\2\x60" + SIGNED, SIGNED),
        (b"\0\2\x20" + UNSIGNED + b"\2\x60" + SIGNED, UNSIGNED),
        (b"\0\2\0", None),
        (b"\0\2\x5f" + SIGNED[1:], None),
        (b"\0\2\xc1" + BY_TOKEN[:-1], None),
        (b"\0\2\xc2" + BY_TOKEN[:-2] + b"\0\x12", None),
        (b"\0\4\0031.2", None),
    ],
    ids=range(10),
)
def test_the_certificate_is_a_field_of_one_of_three_lengths(rest: bytes, certificate: bytes | None) -> None:
    """Other lengths count as missing, and so does a token without a prefix."""
    assert decode(with_extension(CLAIMED + rest)).certificate == certificate


def test_metadata_with_a_certificate_can_be_cut_at_each_byte() -> None:
    """The parts of the field Wesher that are complete count. If the metadata end early, there is no peer."""
    keys, version, certificate = b"\1aaaa", b"\4\0051.2.3", b"\2\x60" + SIGNED
    extension = CLAIMED + keys + certificate + version
    for size in range(len(CLAIMED), len(extension) + 1):
        meta = decode(with_extension(extension[:size]))
        assert meta.claim == AddressClaim(3, 7)
        assert meta.key_fingerprints == ((b"aaaa",) if size >= len(CLAIMED + keys) else ())
        assert meta.certificate == (SIGNED if size >= len(CLAIMED + keys + certificate) else None)
        assert meta.version == ("1.2.3" if size == len(extension) else None)
    whole = with_extension(extension)
    assert {refusal(whole[:size]) for size in range(1, len(whole))} <= {"malformed", "no_address", "no_key"}


@pytest.mark.parametrize(
    ("claim", "certificate"), [(None, SIGNED), (AddressClaim(0, 0), b""), (AddressClaim(0, 0), b"x" * 64)], ids=range(3)
)
def test_an_impossible_certificate_cannot_be_announced(claim: AddressClaim | None, certificate: bytes) -> None:
    """A Go node has none."""
    with pytest.raises(ValueError, match="certificate"):
        NodeMeta(V4, KEY, MetaFormat.V03, claim, certificate=certificate)


def test_a_version_comes_after_a_number_of_fingerprints() -> None:
    """The number is there even if it is 0. This wesher announces its own version."""
    meta = NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(3, 7), version=VERSION[:MAX_VERSION_CHARS])
    assert encode(meta).endswith(CLAIMED + b"\0\4" + bytes([len(VERSION)]) + VERSION.encode() + b"\0")


def test_a_message_of_more_than_127_bytes_has_a_longer_length() -> None:
    """In gob, the byte ff means that one more byte has the number."""
    longest = NodeMeta(V6, KEY, MetaFormat.V02, AddressClaim(3, 7), (b"aaaa",) * 4, "1" * 16)
    _, _, value = encode(longest).partition(b"Mask\1\x0a\0\0\0")
    assert value[:1] == b"\xff"
    assert value[1] == len(value) - 2 > 127
    assert decode(encode(longest)) == longest


def test_a_node_without_fingerprints_sends_no_count_of_them() -> None:
    """The extension ends with the claim."""
    assert CLAIMED in encode(NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(3, 7)))
    assert encode(NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(3, 7))).endswith(CLAIMED + b"\0")


@pytest.mark.parametrize(
    ("claim", "keys"),
    [(None, (b"aaaa",)), (AddressClaim(0, 0), (b"aaa",)), (AddressClaim(0, 0), (b"aaaa",) * (MAX_ANNOUNCED_KEYS + 1))],
)
def test_impossible_fingerprints_cannot_be_announced(claim: AddressClaim | None, keys: tuple[bytes, ...]) -> None:
    """A Go node has none, each has four bytes, and their number is limited."""
    with pytest.raises(ValueError, match=r"fingerprints|claim"):
        NodeMeta(V4, KEY, MetaFormat.V03, claim, keys)


@pytest.mark.parametrize(
    ("claim", "version"), [(None, "1.0"), *((AddressClaim(0, 0), v) for v in ("", "1 0", "1" * 17))]
)
def test_an_impossible_version_cannot_be_announced(claim: AddressClaim | None, version: str) -> None:
    """A Go node has none."""
    with pytest.raises(ValueError, match="version"):
        NodeMeta(V4, KEY, MetaFormat.V03, claim, version=version)


def test_a_field_wesher_of_another_type_counts_as_missing() -> None:
    """Another program may use a field with this name. Here it is a text."""
    data = encode(NodeMeta(V4, KEY, MetaFormat.V03, AddressClaim(3, 9)))
    as_string = data.replace(b"\x06Wesher\x01\x0a", b"\x06Wesher\x01\x0c")

    assert as_string != data
    assert decode(as_string).claim is None


@pytest.mark.parametrize(
    ("attempt", "claim_time", "flags"),
    [(-1, 0, 0), (16, 0, 0), (254, 0, 0), (256, 0, 0), (0, -1, 0), (0, 2**32, 0), (0, 0, -1), (0, 0, 256)],
)
def test_a_claim_out_of_range_cannot_be_made(attempt: int, claim_time: int, flags: int) -> None:
    """So the rest of the program need not check the values."""
    with pytest.raises(ValueError, match=r"attempt|claim time|flags"):
        AddressClaim(attempt, claim_time, flags)


@pytest.mark.parametrize("address", ["::ffff:10.1.2.3", "fe80::1%eth0"])
def test_metadata_with_a_mapped_or_zoned_address_cannot_be_made(address: str) -> None:
    """Each address has only one written form."""
    with pytest.raises(ValueError, match="overlay address"):
        NodeMeta(ip_address(address), KEY, MetaFormat.V03, None)


@pytest.mark.parametrize("size", [0, 31, 33, 44])
def test_metadata_with_a_key_of_another_size_cannot_be_made(size: int) -> None:
    """44 is the length of a key as text."""
    with pytest.raises(ValueError, match="32 bytes"):
        NodeMeta(V4, b"k" * size, MetaFormat.V03, None)


def decode_or_refuse(data: bytes) -> NodeMeta | MetaError:
    try:
        return decode(data)
    except MetaError as error:
        return error


def check_outcome(outcome: NodeMeta | MetaError) -> None:
    """Check that the outcome is one of the known reasons, or metadata that can be encoded and decoded again."""
    if isinstance(outcome, MetaError):
        assert outcome.fault in set(MetaFault)
    else:
        assert decode(encode(outcome)) == outcome


@given(st.binary(max_size=600))
@example(b"\xff" * 4096)
def test_arbitrary_bytes_raise_only_meta_error(data: bytes) -> None:
    """Any stranger can send such bytes."""
    check_outcome(decode_or_refuse(data))


Edit = tuple[float, int, bytes]
edits = st.lists(st.tuples(st.floats(0, 1), st.integers(0, 3), st.binary(max_size=4)), min_size=1, max_size=4)
corpus = st.sampled_from([*VECTORS.values(), *(bytes.fromhex(fact["hex"]) for fact in FACTS.values())])


@given(corpus | metas.map(encode), edits)
def test_mutated_metadata_are_refused_or_can_be_encoded_again(data: bytes, changes: list[Edit]) -> None:
    """Bytes that are almost valid reach more code than random bytes."""
    for place, removed, inserted in changes:
        at = int(place * len(data))
        data = data[:at] + inserted + data[at + removed :]

    check_outcome(decode_or_refuse(data))


def test_invalid_metadata_are_parsed_only_once(monkeypatch):
    """The metadata of all members are needed again at each event. Two thousand invalid ones once kept a node busy for
    two minutes."""
    parsed = []
    real = node_meta.gob.decode
    monkeypatch.setattr(node_meta.gob, "decode", lambda data: parsed.append(data) or real(data))
    for _ in range(3):
        with pytest.raises(MetaError, match="malformed"):
            decode(b"\x03parsed once")
    assert parsed == [b"\x03parsed once"]
