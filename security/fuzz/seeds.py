"""Write the first inputs of each target: the golden vectors from Go, and one input for each form of wesher's own.

If the tool runs again, it writes the same files, because each name is the hash of the content. Fuzzing adds inputs that
reach new code.
"""

from __future__ import annotations

import base64
import hashlib
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_network
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

from security.fuzz import text_seeds
from security.fuzz.targets import TARGETS, door, hosts, packet, state_file, stream
from tests.lab.compression import compress
from tests.lab.owner import Owner
from wesher.agent.helper.client import encode_request
from wesher.agent.mesh.relay.carrier_format import encode_packets
from wesher.agent.mesh.traversal.datagrams import Go, Locate, Located, Offer, Probe, Ready, SizeProbe, encode_traversal
from wesher.common.dns.messages import encode_query
from wesher.common.metadata import node as node_meta
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta
from wesher.common.state.saved_state import RevocationSource, SavedLocalNode, SavedNode, SavedState, render_state
from wesher.common.wire.codec import encode
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import (
    AcceptedRoute,
    CertificateDigest,
    ForgetMessage,
    Handshake,
    HandshakeReport,
    HandshakeRequest,
    MemberDigest,
    OwnerDigest,
    RevocationDigests,
    RulesReport,
    RulesRequest,
    StatementList,
    TunnelReport,
    TunnelRequest,
    encode_extensions,
)
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import MAX_EXTENSION_MESSAGES
from wesher.common.wire.messages import MessageType, PushPull
from wesher.warden.protocol import Event, Op, Peer, Topic, encode_reply

CORPUS = Path(__file__).parent / "corpus"
GOLDEN = Path(__file__).parents[2] / "tests" / "golden"
_CAPTURED = Keyring([base64.b64decode("ILICZ3yBMCGAWNIq5Pn0bewBVimW3Q2yRVJ/Be+b1Uc=")])
_EACH_CAPTURE = 12
_STATEMENTS = (
    Owner().approve("node-b", bytes(range(32)), bytes(range(1, 33)), "10.1.2.3"),
    Owner().grant(Owner(bytes(32)), "web-", ip_network("10.7.0.0/18")),
    Owner().revoke(bytes(range(32))),
)


def main() -> None:
    """Write the seeds of the given targets, or of all targets: `[targets]`."""
    for target, seeds in (
        ("packet", _packets()),
        ("stream", _streams()),
        ("codec", _messages()),
        ("extensions", _extensions()),
        ("traversal", _traversal_messages()),
        ("carrier", _carriers()),
        ("lzw", _code_streams()),
        ("gob", _values()),
        ("node_meta", _metadata()),
        ("state_file", _state_files()),
        ("node", _lives()),
        ("door", _attacks()),
        ("helper_protocol", _helper_messages()),
        ("helper_session", _sessions()),
        ("hosts", _hosts_files()),
        ("uapi", _answers()),
        ("dns_query", _dns_queries()),
        ("relay", _relayed()),
        ("dns_response", text_seeds.list_dns_responses()),
        ("mesh_file", text_seeds.list_mesh_files()),
        ("settings_file", text_seeds.list_settings_files()),
        ("invitation", text_seeds.list_tokens()),
        ("json_messages", text_seeds.list_json_messages()),
        ("guests_file", text_seeds.list_guests_files()),
        ("connections", text_seeds.list_connections()),
        ("small_texts", text_seeds.list_small_texts()),
        ("stored_records", text_seeds.list_stored_records()),
    ):
        if target not in (sys.argv[1:] or TARGETS):
            continue
        directory = CORPUS / target
        directory.mkdir(parents=True, exist_ok=True)
        for seed in seeds:
            (directory / hashlib.sha1(seed, usedforsecurity=False).hexdigest()).write_bytes(seed)


def _golden(name: str) -> Any:
    return json.loads((GOLDEN / name).read_text())


def _captured(transport: str) -> Iterator[bytes]:
    """Yield decrypted captures. Decompress three of four, because a fuzzer changes uncompressed bytes more easily."""
    for number, plain in enumerate(_sealed(transport)):
        inside = plain[5:] if plain[:1] == bytes([MessageType.HAS_CRC]) else plain
        if number % 4 == 0:
            yield plain
        elif inside[:1] == bytes([MessageType.COMPRESS]):
            yield decompress_message(inside[1:], 1 << 16)
        else:
            yield inside


def _sealed(transport: str) -> Iterator[bytes]:
    for name in ("master", "v026", "bindaddr"):
        lines = (GOLDEN / "captures" / f"{name}.jsonl").read_text().splitlines()
        found = [json.loads(line)["line"].split(" ") for line in lines]
        for data in [bytes.fromhex(text) for kind, text in found if kind == transport][:_EACH_CAPTURE]:
            if transport == "udp":
                yield _CAPTURED.decrypt(data, b"")
            else:
                size = int.from_bytes(data[1:5], "big")
                yield _CAPTURED.decrypt(data[5 : 5 + size], data[:5])


def _packets() -> Iterator[bytes]:
    yield from (b"\0" + plain for plain in _captured("udp"))
    for number, plain in enumerate(_captured("udp")):
        yield bytes([number % 16]) + plain
    yield bytes([packet.RAW]) + packet.RING.encrypt(b"\x0b\x80", b"", bytes(12))[:-1]


def _streams() -> Iterator[bytes]:
    for number, plain in enumerate(_captured("tcp")):
        yield bytes([0, number]) + plain
        yield bytes([stream.COMPRESS | stream.PRINT, number]) + plain
    yield bytes([stream.RAW, 17]) + b"\x0a\0\0\0\x1d" + bytes(29)


def _messages() -> Iterator[bytes]:
    vectors = _golden("vectors.json")
    for entry in vectors["messages"]:
        yield bytes.fromhex(entry["hex"])
    for number, entry in enumerate(vectors["decode_acceptance"]):
        yield bytes([number % 6]) + bytes.fromhex(entry["hex"])


def _extensions() -> Iterator[bytes]:
    yield encode_extensions([ForgetMessage("node-b", 200_000_000)])
    yield encode_extensions([ForgetMessage("\udc80", 0), ForgetMessage("n" * 255, 0xFFFF_FFFF)])
    yield encode_extensions(ForgetMessage(f"n{number}", number) for number in range(MAX_EXTENSION_MESSAGES))
    yield encode_extensions([HandshakeRequest()])

    wide_open = RulesReport(
        bytes(32), is_wide_open=True, has_guests=False, owners=(bytes(32),), unsigned=(), accept_routes=()
    )
    yield encode_extensions([RulesRequest("node-b"), wide_open])
    routes = AcceptedRoute(ip_network("172.27.80.0/22"), ("hub1", "hub2")), AcceptedRoute(ip_network("fd00:7::/64"), ())
    with_guests = replace(wide_open, is_wide_open=False, has_guests=True, unsigned=("go1", "go2"), accept_routes=routes)
    yield encode_extensions([with_guests])

    tunnel = TunnelReport(5, 1, 2, 3, is_tcp_open=True, source_ip=IPv4Address("192.0.2.1"), refusal="weak")
    yield encode_extensions([TunnelRequest("node-b"), tunnel])
    yield encode_extensions(
        [HandshakeReport((Handshake("node-b", 42), Handshake("\udc80", None))), HandshakeReport(())]
    )
    yield encode_extensions([StatementList(_STATEMENTS), CertificateDigest(bytes(32)), MemberDigest(bytes(32))])
    yield encode_extensions([RevocationDigests((OwnerDigest(b"ours", bytes(16)), OwnerDigest(b"more", bytes(16))))])


def _traversal_messages() -> Iterator[bytes]:
    endpoint = IPv4Address("44.0.0.2"), 40000
    offers = (
        Offer(ipv4=endpoint, sends_first=True, setup_ms=0xFFFF),
        Offer(ipv6=endpoint, wait_s=60),
        Offer(declines=True),
    )
    others = Locate(), Located(endpoint), Ready(endpoint[0], 300), Go(endpoint[0]), Probe(wants_answer=True)
    for message in (*offers, *others, SizeProbe(36, 7, 1420)):
        yield encode_traversal(message)


def _carriers() -> Iterator[bytes]:
    for size in (0, 40, 255):
        yield bytes([size]) + encode_packets([b"\x01" + bytes(147), b"\x04" + bytes(31)])


def _code_streams() -> Iterator[bytes]:
    for entry in _golden("vectors.json")["lzw"]:
        if "output_hex" in entry:
            yield b"\xff\xff" + bytes.fromhex(entry["output_hex"])
    for size in (3838, 5000):  # the first fills the table, the second exceeds it
        yield b"\xff\xff" + compress(Random(0).randbytes(size))


def _values() -> Iterator[bytes]:
    yield from map(bytes.fromhex, _golden("mesh/gob_vectors.json").values())
    yield from (bytes.fromhex(fact["hex"]) for fact in _golden("mesh/gob_go_verdicts.json")["facts"])


def _metadata() -> Iterator[bytes]:
    claimed = AddressClaim(3, 200_000_000)
    yield from _values()
    for form in MetaFormat:
        for address in (IPv4Address("10.1.2.3"), IPv6Address("fd00::1")):
            for claim, version in ((None, None), (claimed, None), (claimed, "1.2.3")):
                yield node_meta.encode(NodeMeta(address, bytes(range(32)), form, claim, version=version))
            for certificate in (bytes(range(size)) for size in (32, 96, 194, 198)):
                yield node_meta.encode(NodeMeta(address, bytes(range(32)), form, claimed, certificate=certificate))
            wide, single = ("10.42.0.0/16", "192.168.7.9") if address.version == 4 else ("fd01::/64", "fd02::9")
            networks = AdvertisedSubnet(ip_network(wide)), AdvertisedSubnet(ip_network(single), is_silent=True)
            yield node_meta.encode(NodeMeta(address, bytes(range(32)), form, claimed, networks=networks))
            yield node_meta.encode(NodeMeta(address, bytes(range(32)), form, claimed, unanswered=1))


def _state_files() -> Iterator[bytes]:
    for name in ("0.2.6", "master"):
        yield (GOLDEN / "mesh" / f"state_go_{name}.json").read_bytes()
    nodes = (SavedNode("node-b", "192.0.2.1", b"meta"), SavedNode("\udc80", "2001:db8::1", None))
    whole = render_state(SavedState(bytes(range(32)), nodes, SavedLocalNode("node-a", 1, 255, 2), MetaFormat.V03))
    yield whole
    yield whole[: len(whole) // 2]
    sources = (RevocationSource(bytes(32), Endpoint(IPv4Address("192.0.2.1"), 7946)),)
    yield render_state(SavedState(bytes(32), (), None, statements=_STATEMENTS, revocation_sources=sources))
    yield b'{"ClusterKey": "' + state_file.SECRET + b'"}'


def _lives() -> Iterator[bytes]:
    """Yield tapes on which a node receives messages, waits and exchanges state. targets/node.py defines the choices."""

    def text(data: bytes) -> bytes:
        return len(data).to_bytes(2, "big") + data

    news = list(_captured("udp"))
    exchanges = list(_captured("tcp"))
    for seed in range(8):
        tape = bytes([seed])
        for number in range(seed, seed + 4):
            tape += b"\1" + text(news[number * 5 % len(news)]) + bytes([number])
            tape += b"\6" + bytes([number * 9])
        tape += b"\x07\1" + b"\x09\1" + text(exchanges[seed % len(exchanges)])
        tape += b"\x0d\3\1" + b"\x0c\2" + b"\x09\2" + text(exchanges[-seed]) + b"\6\xff" * 4
        yield tape + b"\x0d\0" + text(b"other") + b"\x0d\1" + b"\6\x80" * 3

    alive = b"\3\0\1\5\1\1\1"
    suspect = b"\3\2\1\5\2\1"
    dead = b"\3\3\1\5\1\1"
    asked = [b"\6\x20" + b"\3" + bytes([kind, 1, 1, number, 1]) for number in range(6) for kind in (6, 7)]
    yield b"\0" + alive + b"".join(asked) + suspect + suspect + b"\6\xff" * 5
    yield b"\1" + alive + dead + b"\3\0\1\6\1\2\2" + b"\6\x40" * 20

    request = encode_extensions([HandshakeRequest()])
    report = encode_extensions([HandshakeReport((Handshake("b", 7),))])
    asking = text(encode(PushPull(join=False, nodes=(), user_state=request)))
    telling = text(encode(PushPull(join=False, nodes=(), user_state=report)))
    yield b"\0" + alive + b"\x07\1\x09\1" + asking + b"\x0d\4\0\1\7" + b"\x07\3\x09\3" + asking + b"\6\xff"
    yield b"\0" + alive + b"\x0d\4\1\1" + b"\x0c\2" + b"\x09\2" + telling + b"\x0d\4\1\1" + b"\6\xff" * 3
    yield b"\2" + alive + b"\3\5\1\0\2\1\1" + b"\3\6\1\0\1\1" + b"\6\xff" * 3


def _attacks() -> Iterator[bytes]:
    """Yield tapes on which a stranger says each thing in each way. targets/door.py defines the choices."""
    for is_waiting, move, kind in product(range(2), range(door.MOVES), range(len(door.MESSAGES))):
        yield bytes([is_waiting]) + b"".join(bytes([move, kind, wrapping]) for wrapping in range(door.WRAPPINGS))


def _helper_messages() -> Iterator[bytes]:
    address = IPv4Address("10.1.2.3")
    peer = Peer(bytes(range(32)), IPv6Address("2001:db8::1"), address, "node-b")
    for variant in (peer, Owner().certify(peer), replace(peer, endpoint=address, relay_port=7946, is_reset=True)):
        yield encode_request(Op.SET_PEER, variant)
    yield encode_request(Op.READ, Topic.LANS, 1)
    yield encode_request(Op.SET_ADDR, 3)
    is_forgotten = True
    yield encode_request(Op.DROP_PEER, peer.public_key, is_forgotten)
    yield encode_request(Op.WRITE_HOSTS)
    yield encode_request(Op.REVOKE, peer.public_key, bytes(64))
    yield encode_request(Op.BYE)
    yield encode_reply(Event.TERMINATE)


def _sessions() -> Iterator[bytes]:
    """Yield tapes of a correct agent and of failures around it. targets/helper_session.py defines the choices."""

    def set_peer(name: int, key: int, path: int = 0, place: int = 0, flags: int = 0) -> bytes:
        return bytes([4, name, key, path, place, flags])

    address = b"\3\0"
    write = b"\x08"
    restart = b"\x0a"
    check = b"\x0e"
    bye = b"\x0f"
    peers = b"".join(set_peer(number, number + 1, number % 3) for number in range(4))
    reads = b"".join(bytes([1, topic, 0]) for topic in Topic)

    for flags in range(8):
        yield bytes([flags]) + address + peers + write + reads + set_peer(0, 1, flags=201) + bye + address

    whole = b"\0" + address + peers + write
    for network in range(9):
        yield whole + bytes([12, network, 0]) + check + peers + write + b"\x0c\0\0" + check
    for change in range(6):
        yield whole + bytes([13, change]) + check + restart + address + peers + write
    for steps in range(8):
        yield whole + bytes([11, steps]) + set_peer(3, 1, 1, 1) + check + b"\x0b\xff" + check + peers + write + check
    for is_forgotten, wait in product((0, 1), (3, 10)):
        yield whole + bytes([7, 1, is_forgotten]) + write + bytes([2, wait]) + check
        yield whole + restart + bytes([2, wait]) + check + address + set_peer(0, 1, flags=16 * is_forgotten) + write

    for place in range(20):
        yield whole + bytes([3, place % 16]) + set_peer(4, 5, place, place, 4) + set_peer(1, 2, 128 + place) + check
    for name in range(4, 16):
        yield b"\1" + address + set_peer(name, name) + set_peer(0, 2, 0, 1) + write
    for at in (0, 9, 33, 50, 68, 141, 325):
        yield whole + b"\x09" + set_peer(0, 1)[1:] + at.to_bytes(2) + b"\1"


def _hosts_files() -> Iterator[bytes]:
    ours = hosts.OURS[0]
    other = hosts.OURS[1].replace(b"wgoverlay", b"wgother")
    old = b"10.9.9.9 a # ! MANAGED AUTOMATICALLY !"
    operator = b"127.0.0.1\tlocalhost\n# a comment\n192.0.2.1 Git git.corp # why\n"
    for alone in (b"\0", b"\1"):
        yield alone
        yield alone + operator
        yield alone + operator[:-1]
        yield alone + operator + ours + other + old + b"\n"
        yield alone + ours + operator + old + b"\n" + operator[:-1]
        yield alone + operator.replace(b"\n", b"\r\n") + other[:-1] + b" \r\n" + old
        yield alone + other[:-1] + b" x\n" + ours[:-1] + b"\x0b\n\n\n" + b"\0" + operator


def _answers() -> Iterator[bytes]:
    """Yield tapes of answers to `get` and `set`, in pieces. targets/uapi.py reads them."""

    def pieces(text: bytes) -> bytes:
        cut = [text[at : at + 400] for at in range(0, len(text), 400)]
        return b"".join(bytes([-(-len(part) // 4)]) + part + b" " * (-len(part) % 4) for part in cut)

    def answer(text: bytes) -> bytes:
        padded = text + b"x=" + b"0" * ((-len(text) - 13) % 4)  # the answer must end where a piece ends
        return pieces(padded + b"\nerrno=0\n\n")

    peer = (
        b"public_key="
        + b"ab" * 32
        + b"\nendpoint=%s\nlast_handshake_time_sec=%s\nrx_bytes=1\ntx_bytes=2\nallowed_ip=%s\n"
    )
    device = b"private_key=" + b"5e" * 32 + b"\nlisten_port=51820\n"
    one_peer = device + peer % (b"192.0.2.1:51820", b"3", b"10.1.2.3/32")
    two_peers = one_peer + peer.replace(b"ab", b"cd") % (b"[fe80::1%eth0]:1", b"18446744073709551616", b"fd00::1/64")
    for text in (
        b"",
        device,
        one_peer,
        two_peers,
        device.replace(b"5e" * 32, b"KEY"),
        one_peer.replace(b"ab" * 32, b"KEY"),
        b"listen_port=-1\n",
    ):
        for choice in (b"\0", b"\1"):
            yield choice + answer(text)

    empty = answer(b"")
    yield b"\2" + pieces(b"errno=-22\n\n  ") + b"\3"
    yield b"\2" + empty + b"\3" + empty + b"\4" + empty + b"\5" + empty + b"\0" + answer(one_peer)
    yield b"\0" + pieces(one_peer) + b"\0\1" + answer(one_peer) + answer(one_peer) + b"\6" + empty
    yield b"\0" + pieces(b"errno=4096\n\n") + b"\1" + pieces(b"errno=KEY\n\n ")


def _relayed() -> Iterator[bytes]:
    """Yield tapes on which two members talk, and another one interferes. targets/relay.py reads them."""
    some = b"\0\0\x0f"
    many = b"\0\x0f\xff"
    begin = b"\2\0\1\2\1"
    answer = b"\3\1\3\1"
    talk = begin + answer + b"\5\0\3\0" + b"\5\1\1\0" + b"\4\1\1\0"
    steal = b"\2\2\1\2\1" + b"\3\2\3\1"
    for members in (some, many):
        yield members + talk + steal + talk
        yield members + b"\5\0\1\0" + steal + talk + b"\1\xff" + talk
        yield members + talk + b"\0\0\x0e" + talk + members + talk
    yield some + b"\6\0\0\x20" + b"\4\0\0\0" + bytes(28) + b"\6\1\0\3\4\0\0" + b"\6\x0b\0\0"


def _dns_queries() -> Iterator[bytes]:
    """Yield queries of the types A, PTR and ANY."""
    names = ["db1.mesh", "printer", "example.org", "1.0.0.10.in-addr.arpa", IPv6Address("2600::1").reverse_pointer]
    names += ["nas.mesh", "20.7.168.192.in-addr.arpa", "9.0.1.10.in-addr.arpa", "printer.office.example"]
    for name, kind in product(names, (1, 12, 255)):
        yield encode_query(name)[:-4] + bytes([0, kind, 0, 1])


if __name__ == "__main__":
    main()
