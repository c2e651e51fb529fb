"""The state file. Go's files are read with their cluster key, and Go can read the files of this wesher."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.metadata import node as node_meta
from wesher.common.metadata.node import MetaFormat
from wesher.common.state.cluster_keys import ClusterKeys, DroppedKey, HeldKey
from wesher.common.state.saved_state import (
    MAX_NODES,
    MAX_STATE_FILE_BYTES,
    LastState,
    RevocationSource,
    SavedLocalNode,
    SavedNode,
    SavedState,
    StateError,
    parse_state,
    render_state,
)
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import KeyPhase, SignedStatement

GOLDEN = Path(__file__).parents[3] / "golden" / "mesh"
GO_026 = (GOLDEN / "state_go_0.2.6.json").read_bytes()
GO_MASTER = (GOLDEN / "state_go_master.json").read_bytes()
CAPTURED_KEY = base64.b64decode("ILICZ3yBMCGAWNIq5Pn0bewBVimW3Q2yRVJ/Be+b1Uc=")

KEY = bytes(range(32))
KEY_TEXT = base64.b64encode(KEY).decode()
NODE = SavedNode("node-b", "192.0.2.11", b"meta")
OWN = SavedLocalNode("node-a", 215_000_000, 3, 214_000_000)
FULL = SavedState(KEY, (NODE, SavedNode("node-c", "2001:db8::1", None)), OWN, MetaFormat.V02)
OWN_MEMBERS = {"NodeName": "node-a", "Incarnation": 2, "Attempt": 3, "ClaimTime": 4}
KINDS = [
    pytest.param(GO_026, CAPTURED_KEY, id="0.2.6"),
    pytest.param(GO_MASTER, CAPTURED_KEY, id="master"),
    pytest.param(render_state(FULL), KEY, id="ours"),
]

names = st.binary(min_size=1, max_size=80).map(lambda name: name.decode("utf-8", "surrogateescape"))
u32s = st.integers(0, 2**32 - 1)
metas = st.none() | st.binary(max_size=600)
addresses = st.ip_addresses().map(str)
saved_nodes = st.builds(SavedNode, names, addresses, metas) | st.builds(
    SavedNode, names, addresses, metas, u32s, st.sampled_from(LastState), st.booleans()
)
own_claims = st.builds(SavedLocalNode, names, u32s, st.integers(0, 15) | st.just(255), u32s, st.just("") | addresses)
signatures = st.binary(min_size=64, max_size=64)
states = st.builds(
    SavedState,
    st.none() | st.binary(min_size=32, max_size=32),
    st.lists(saved_nodes, max_size=5).map(tuple),
    st.none() | own_claims,
    st.none() | st.sampled_from(MetaFormat),
    ended_incarnations=st.lists(st.tuples(names, u32s), max_size=3).map(tuple),
    statements=st.lists(st.builds(SignedStatement, st.binary(min_size=1, max_size=255), signatures), max_size=3).map(
        tuple
    ),
)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)


def file_with(**fields: object) -> bytes:
    """Return a file with the valid key. `members` are its other fields, or replace the key."""
    return json.dumps({"ClusterKey": KEY_TEXT} | fields).encode()


def refusal(data: bytes) -> str:
    with pytest.raises(StateError) as caught:
        parse_state(data)
    return caught.value.reason


def test_key_and_nodes_are_read_from_a_file_of_wesher_0_2_6() -> None:
    """The node test1 of the captured cluster wrote this file. Gossip announces the addresses and public keys of the
    peers again."""
    expected_nodes = (SavedNode("test3", "10.99.0.4", None), SavedNode("test2", "10.99.0.3", None))

    assert parse_state(GO_026) == SavedState(CAPTURED_KEY, expected_nodes, None, MetaFormat.V02)


def test_key_nodes_and_metadata_are_read_from_a_file_of_master() -> None:
    """The node test1 of the captured cluster wrote this file. Only Meta has the data of the peers."""
    state = parse_state(GO_MASTER)

    assert (state.cluster_key, state.local_node, state.meta_format) == (CAPTURED_KEY, None, MetaFormat.V03)
    assert [(node.name, node.gossip_addr) for node in state.nodes] == [("test3", "10.99.0.4"), ("test2", "10.99.0.3")]
    overlay = [str(node_meta.decode(node.meta or b"").overlay_addr) for node in state.nodes]
    assert overlay == ["10.171.251.146", "10.171.252.205"]


@pytest.mark.parametrize("nodes", [None, [], {}, "x", 7])
def test_the_key_is_read_from_a_file_without_a_list_of_nodes(nodes: object) -> None:
    """Go writes null if the node has never seen another one."""
    assert parse_state(file_with(Nodes=nodes)) == SavedState(KEY, (), None)


@pytest.mark.parametrize("text", ['{"ClusterKey": null, "Nodes": null}', "{}", '{"Nodes": []}'])
def test_a_file_without_a_key_gives_no_key(text: str) -> None:
    """The caller decides what to do then."""
    assert parse_state(text.encode()) == SavedState(None, (), None)


@pytest.mark.parametrize(
    "key",
    [
        pytest.param("", id="empty"),
        pytest.param("not base64!", id="junk"),
        pytest.param(KEY_TEXT[:-1], id="no padding"),
        pytest.param(base64.b64encode(KEY[:16]).decode(), id="16 bytes"),
        pytest.param(base64.b64encode(KEY + b"\0").decode(), id="33 bytes"),
        pytest.param("ключ", id="not ASCII"),
        pytest.param(7, id="a number"),
        pytest.param(True, id="a boolean"),
        pytest.param(list(KEY), id="a list of bytes"),
    ],
)
def test_an_invalid_key_is_an_error(key: object) -> None:
    """Otherwise the node would silently start a new cluster."""
    assert refusal(file_with(ClusterKey=key)) == "ClusterKey is not the base64 of 32 bytes"


def test_line_breaks_in_the_key_do_not_matter() -> None:
    """Go accepts them, too. They can come from `openssl rand -base64 32` in a template."""
    assert parse_state(file_with(ClusterKey=KEY_TEXT + "\r\n")).cluster_key == KEY


def test_field_names_match_in_any_case_and_the_last_field_wins() -> None:
    """Go's encoding/json does the same. So both programs read the same key from a file."""
    other = base64.b64encode(bytes(32)).decode()
    text = f'{{"ClusterKey": "{other}", "clusterkey": "{KEY_TEXT}", "NODES": [{{"name": "b", "ADDR": "192.0.2.1"}}]}}'

    assert parse_state(text.encode()) == SavedState(KEY, (SavedNode("b", "192.0.2.1", None),), None)


@pytest.mark.parametrize(
    "entry",
    [
        pytest.param(None, id="null"),
        pytest.param("node-b", id="a text"),
        pytest.param([], id="a list"),
        pytest.param({}, id="nothing"),
        pytest.param({"Name": "x"}, id="no address"),
        pytest.param({"Addr": "192.0.2.1"}, id="no name"),
        pytest.param({"Name": "", "Addr": "192.0.2.1"}, id="an empty name"),
        pytest.param({"Name": 7, "Addr": "192.0.2.1"}, id="a number for a name"),
        pytest.param({"Name": "x", "Addr": ""}, id="an empty address"),
        pytest.param({"Name": "x", "Addr": "host.example"}, id="a host name"),
        pytest.param({"Name": "x", "Addr": "192.0.2.1:7946"}, id="a port"),
        pytest.param({"Name": "x", "Addr": "fe80::1%eth0"}, id="a zone"),
        pytest.param({"Name": "x", "Addr": 3221225985}, id="a number for an address"),
        pytest.param({"Name": "\ud83d", "Addr": "192.0.2.1"}, id="half a character"),
        pytest.param({"Name": "\udcc3\udca9", "Addr": "192.0.2.1"}, id="bytes that are a character"),
    ],
)
def test_an_invalid_node_is_left_out_alone(entry: object) -> None:
    """The other nodes and the key are read."""
    good = {"Name": "good", "Addr": "192.0.2.2"}

    expected = SavedState(KEY, (SavedNode("good", "192.0.2.2", None),) * 2, None)
    assert parse_state(file_with(Nodes=[good, entry, good])) == expected


@pytest.mark.parametrize("meta", [None, 7, "?", "AAA", {"a": 1}])
def test_a_node_with_invalid_metadata_keeps_its_address(meta: object) -> None:
    """After a restart, the address is more important."""
    nodes = [{"Name": "b", "Addr": "192.0.2.1", "Meta": meta}]

    assert parse_state(file_with(Nodes=nodes)).nodes == (SavedNode("b", "192.0.2.1", None),)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({"NodeName": ""}, id="no name"),
        pytest.param({"NodeName": None}, id="null name"),
        pytest.param({"Attempt": 16}, id="no such attempt"),
        pytest.param({"Attempt": "3"}, id="a text"),
        pytest.param({"Attempt": True}, id="a boolean"),
        pytest.param({"Incarnation": -1}, id="a negative number"),
        pytest.param({"Incarnation": 2**32}, id="more than 32 bits"),
        pytest.param({"ClaimTime": 1.0}, id="a fraction"),
        pytest.param({"ClaimTime": 2**32}, id="a time after 2156"),
    ],
)
def test_an_invalid_claim_of_this_node_is_ignored(change: dict[str, object]) -> None:
    """The node must refute an old record then, and may lose its address. But it starts."""
    own: dict[str, object] = {"NodeName": "a", "Incarnation": 1, "Attempt": 3, "ClaimTime": 2}

    assert parse_state(file_with(Wesher={"Own": own})).local_node == SavedLocalNode("a", 1, 3, 2)
    assert parse_state(file_with(Wesher={"Own": own | change})) == SavedState(KEY, (), None)


@pytest.mark.parametrize("addr", [None, 7, "", "node-b", "fe80::1%eth0", ["192.0.2.1"]])
def test_an_invalid_address_of_this_node_is_ignored_alone(addr: object) -> None:
    """The node chooses its address again."""
    own: dict[str, object] = {"NodeName": "a", "Incarnation": 1, "Attempt": 3, "ClaimTime": 2}

    assert parse_state(file_with(Wesher={"Own": own | {"Addr": "192.0.2.1"}})).local_node == SavedLocalNode(
        "a", 1, 3, 2, "192.0.2.1"
    )
    assert parse_state(file_with(Wesher={"Own": own | {"Addr": addr}})).local_node == SavedLocalNode("a", 1, 3, 2)


@pytest.mark.parametrize("own_object", [None, 7, [], {}, {"Own": None}, {"Own": []}, {"Own": {"NodeName": "a"}}])
def test_an_object_wesher_of_another_form_is_ignored(own_object: object) -> None:
    """A later release may use this name for other data."""
    assert parse_state(file_with(Wesher=own_object)) == SavedState(KEY, (), None)


@pytest.mark.parametrize("form", [None, "", "0.4", "V02", 0.2, ["0.2"]])
def test_an_unknown_metadata_form_is_ignored(form: object) -> None:
    """The node chooses the form again."""
    assert parse_state(file_with(Wesher={"MetaForm": "0.2"})).meta_format is MetaFormat.V02
    assert parse_state(file_with(Wesher={"MetaForm": form})).meta_format is None


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"Wesher": {"Version": "1b"}}, id="a version that is no number"),
        pytest.param({"wesher": {"Version": 1, "RetiredKeys": ["a"]}}, id="an unknown field that no release wrote"),
        pytest.param({"Wesher": {"Version": 1, "MetaForm": "0.4"}}, id="an unknown metadata form"),
        pytest.param({"Wesher": {"Own": OWN_MEMBERS | {"Until": 5}}}, id="an unknown field of the claim"),
        pytest.param({"Wesher": {"Own": OWN_MEMBERS | {"Attempt": 16}}}, id="an impossible attempt"),
        pytest.param({"Wesher": [1]}, id="Wesher as a list"),
        pytest.param({"Keys": [KEY_TEXT]}, id="an unknown field of the file"),
        pytest.param({"Nodes": {"node-b": "192.0.2.11"}}, id="nodes by name"),
        pytest.param(
            {"Nodes": [{"Name": "node-b", "Addr": "192.0.2.11", "Port": 7946}]}, id="an unknown field of a node"
        ),
        pytest.param({"Nodes": [{"Name": "node-b", "Addr": "192.0.2.11:7946"}]}, id="an address with a port"),
        pytest.param({"Nodes": [{"Name": "node-b", "Addr": "192.0.2.11", "Meta": {}}]}, id="metadata that is no text"),
    ],
)
def test_a_file_of_a_newer_version_is_used_as_far_as_it_is_known(fields: dict[str, object]) -> None:
    """The remark tells the caller to keep a copy before it overwrites the file."""
    state = parse_state(file_with(**fields))

    assert state.cluster_key == KEY
    assert state.remark == "ignoring a part that this version does not recognize"


def test_all_known_data_of_a_newer_file_are_used() -> None:
    """A node that goes back to an older version keeps its key, its members and its address."""
    newer = json.loads(render_state(FULL))
    newer |= {"Keys": []}
    newer["Nodes"][0]["Identity"] = "AAAA"
    newer["Wesher"] |= {"Version": 3, "Forgotten": {}}

    assert parse_state(json.dumps(newer).encode()) == FULL


@pytest.mark.parametrize(("data", "key"), KINDS)
def test_a_file_without_unknown_data_needs_no_remark(data: bytes, key: bytes) -> None:
    """Nothing is lost if the file is overwritten. This holds for the files of each wesher."""
    assert parse_state(data).remark is None


@pytest.mark.parametrize("change", [{"Nodes": None}, {"Nodes": []}, {"Wesher": {}}, {"ClusterKey": KEY_TEXT + "\n"}])
def test_a_file_with_empty_values_needs_no_remark(change: dict[str, object]) -> None:
    """A line break in the key is no loss either."""
    assert parse_state(file_with(**change)).remark is None


def test_a_saved_claim_belongs_to_the_node_name_that_is_saved_with_it() -> None:
    """A renamed node makes a new claim."""
    assert FULL.get_local_node("node-a") == OWN
    assert FULL.get_local_node("node-b") is None
    assert SavedState(KEY, (), None).get_local_node("node-a") is None


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        pytest.param(b"", "empty", id="nothing"),
        pytest.param(b" \n", "empty", id="blanks"),
        pytest.param(b"[]", "not a JSON object", id="a list"),
        pytest.param(b"null", "not a JSON object", id="null"),
        pytest.param(b'{"a": NaN}', "not JSON: NaN, Infinity or a number that is too long", id="NaN"),
        pytest.param(b'{"a": -Infinity}', "not JSON: NaN, Infinity or a number that is too long", id="Infinity"),
        pytest.param(
            b'{"a": ' + b"9" * 5000 + b"}", "not JSON: NaN, Infinity or a number that is too long", id="5000 digits"
        ),
        pytest.param(b'{"a": ' + b"[" * 100_000, "nested too deeply", id="100000 lists"),
        pytest.param(b'{"a": ' * 100_000, "nested too deeply", id="100000 objects"),
    ],
)
def test_a_file_that_is_no_json_object_is_an_error(data: bytes, reason: str) -> None:
    """Go also refuses all of them, except the long number."""
    assert refusal(data) == reason


def test_a_syntax_error_is_reported_with_its_place() -> None:
    """This helps an operator who has edited the file."""
    reason = refusal(b'{"ClusterKey":\n  oops}')

    assert reason.startswith("not JSON: ")
    assert reason.endswith("(line 2 column 3)")


@pytest.mark.parametrize(("data", "key"), KINDS)
@pytest.mark.parametrize("rest", [b"", b"\0" * 512, b"\xff" * 512], ids=["cut off", "zeros", "ones"])
def test_the_key_of_a_file_that_was_cut_off_is_read_if_it_is_complete(data: bytes, key: bytes, rest: bytes) -> None:
    """The Go wesher can leave half a file, and some disks fill the rest after a power cut. If the closing quote is
    missing, the file is an error."""
    key_end = data.index(base64.b64encode(key)) + 44 + 1
    for end in range(len(data)):
        cut = data[:end] + rest
        if end < key_end:
            assert "key" not in refusal(cut)
        else:
            state = parse_state(cut)
            assert (state, state.cluster_key) == (SavedState(key, (), None), key)
            assert state.remark is not None
            assert state.remark.endswith("; only its cluster key can be used")


@pytest.mark.parametrize(("data", "key"), KINDS)
def test_the_key_is_read_if_a_later_byte_of_the_file_is_damaged(data: bytes, key: bytes) -> None:
    """For example, a disk can have a bad sector."""
    begin = data.index(b"[")
    for at in range(begin, len(data)):
        state = parse_state(data[:at] + b"\0" + data[at + 1 :])
        assert (state.cluster_key, state.remark is None) == (key, False)


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(f'"ClusterKey": "{KEY_TEXT[:-1]}', id="cut off before the padding"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT}', id="cut off before the quote"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT[:-1]}"', id="no padding"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT[:39]}="', id="29 bytes"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT}AA=="', id="more than 32 bytes"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT[:-2]}9="', id="bits after the end"),
        pytest.param(f'"ClusterKey": "{KEY_TEXT[:20]}\0{KEY_TEXT[21:]}"', id="a zero byte in it"),
        pytest.param(f'"ClusterKey": {KEY_TEXT}', id="no quotes"),
        pytest.param(f'"PubKey": "{KEY_TEXT}"', id="another key"),
        pytest.param(f'"Name": "\\n  \\"ClusterKey\\": \\"{KEY_TEXT}\\""', id="a name that looks like the key"),
        pytest.param(f'"Name": "x", "ClusterKey": "{KEY_TEXT}"', id="not on a line of its own"),
    ],
)
def test_only_a_complete_key_is_read_from_a_damaged_file(line: str) -> None:
    """With a wrong key, the node would start, and stay alone forever."""
    assert refusal(f"{{\n  {line},\n  ".encode()).startswith("not JSON: ")


def test_a_damaged_file_with_two_different_keys_gives_no_key() -> None:
    """The damage may hide which one was valid. The same key twice is accepted."""
    line, other = f'  "ClusterKey": "{KEY_TEXT}",\n', f'  "clusterkey": "{base64.b64encode(bytes(32)).decode()}",\n'

    assert refusal(f"{{\n{line}{other}".encode()).startswith("not JSON: ")
    assert parse_state(f"{{\n{line}{line}".encode()).cluster_key == KEY


def test_sixteen_mebibytes_are_read_and_one_byte_more_is_refused() -> None:
    """The size is checked first."""
    padded = file_with().ljust(MAX_STATE_FILE_BYTES)

    assert parse_state(padded).cluster_key == KEY
    assert refusal(padded + b" ") == "larger than 16 MiB"


@pytest.mark.full
@pytest.mark.parametrize("piece", [b"[],", b"{},", b'"":1,', b'[[[["",0]]]],'])
def test_a_file_with_too_many_json_values_is_not_parsed(piece: bytes) -> None:
    """An attacker in the agent may leave such a file of 16 MiB. To parse it, the next start and root's `wesher check`
    would need half a gigabyte. The key is still read."""
    pieces = piece * ((MAX_STATE_FILE_BYTES - 100) // len(piece))
    bomb = b'{"Nodes": [' + pieces + b"0]}" if b":" not in piece else b'{"Nodes": {' + pieces + b'"":0}}'

    assert refusal(bomb).startswith("more than ")
    assert parse_state(f'{{\n"ClusterKey": "{KEY_TEXT}",\n'.encode() + bomb[1:]).cluster_key == KEY


def test_a_damaged_byte_in_a_name_is_kept() -> None:
    """Names on the wire can have such bytes, too."""
    data = file_with(Nodes=[{"Name": "b?", "Addr": "192.0.2.1"}]).replace(b"b?", b"b\xff")

    assert parse_state(data).nodes == (SavedNode("b\udcff", "192.0.2.1", None),)


def test_a_rendered_file_has_exactly_this_form() -> None:
    """Each level has two spaces, and the key is on its own line. There is no OverlayAddr, and no line end after the
    last line. Own data are in a separate object."""
    expected = f"""\
{{
  "ClusterKey": "{KEY_TEXT}",
  "Nodes": [
    {{
      "Name": "node-b",
      "Addr": "192.0.2.11",
      "Meta": "bWV0YQ=="
    }},
    {{
      "Name": "node-c",
      "Addr": "2001:db8::1"
    }}
  ],
  "Wesher": {{
    "Version": 1,
    "Own": {{
      "NodeName": "node-a",
      "Incarnation": 215000000,
      "Attempt": 3,
      "ClaimTime": 214000000
    }},
    "MetaForm": "0.2"
  }}
}}"""

    assert render_state(FULL).decode() == expected


def test_a_state_without_nodes_has_an_empty_list() -> None:
    """Both Go versions can read it."""
    expected = f'{{\n  "ClusterKey": "{KEY_TEXT}",\n  "Nodes": [],\n  "Wesher": {{\n    "Version": 1\n  }}\n}}'

    assert render_state(SavedState(KEY, (), None)).decode() == expected


def test_undecodable_bytes_in_a_name_become_escaped_surrogates() -> None:
    """Go reads such an escape as U+FFFD, and goes on. This wesher reads the same byte again."""
    state = SavedState(KEY, (SavedNode("b\udcff", "192.0.2.1", None),), None)

    assert b'"Name": "b\\udcff"' in render_state(state)
    assert parse_state(render_state(state)) == state


@given(states)
def test_parsing_undoes_rendering(state: SavedState) -> None:
    """This holds for names of any bytes and for both address families, with and without key, metadata and claim."""
    assert parse_state(render_state(state)) == state
    assert parse_state(render_state(state)).remark is None


@given(states)
def test_a_rendered_file_is_ascii_with_one_line_for_the_key(state: SavedState) -> None:
    """So `grep ClusterKey` prints only the key, whatever names the nodes have."""
    lines = [line for line in render_state(state).decode("ascii").split("\n") if line.startswith('  "ClusterKey": ')]

    key = None if state.cluster_key is None else base64.b64encode(state.cluster_key).decode()
    assert [json.loads("{" + line.rstrip(",") + "}") for line in lines] == [{"ClusterKey": key}]


def test_a_repr_never_shows_the_cluster_key() -> None:
    """A repr may get into logs and tracebacks."""
    assert repr(KEY) not in repr(FULL)
    assert "cluster_key" not in repr(FULL)


@pytest.mark.parametrize("name", ["", "\ud83d", "\udcc3\udca9"])
def test_an_invalid_name_cannot_be_saved(name: str) -> None:
    """The examples are an empty name, half a character, and a second form of a character."""
    with pytest.raises(ValueError, match=r"name|surrogates"):
        SavedNode(name, "192.0.2.1", None)
    with pytest.raises(ValueError, match=r"name|surrogates"):
        SavedLocalNode(name, 1, 0, 1)


@pytest.mark.parametrize("addr", ["", "host", "192.0.2.1:7946", "fe80::1%eth0"])
def test_an_address_that_go_cannot_read_cannot_be_saved(addr: str) -> None:
    """Because of one such address, Go would ignore the whole file, with the key."""
    with pytest.raises(ValueError, match=r"address|zone"):
        SavedNode("b", addr, None)


@pytest.mark.parametrize("size", [0, 16, 31, 33])
def test_a_cluster_key_of_another_size_cannot_be_saved(size: int) -> None:
    """The Go wesher accepts only 32 bytes."""
    with pytest.raises(ValueError, match="32 bytes"):
        SavedState(b"k" * size, (), None)


def parse_or_refuse(data: bytes) -> SavedState | StateError:
    try:
        return parse_state(data)
    except StateError as error:
        return error


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_state_error(data: bytes) -> None:
    """A damaged disk can return any bytes."""
    outcome = parse_or_refuse(data)

    assert isinstance(outcome, StateError) or outcome.nodes == ()


@given(json_values, json_values, json_values)
def test_a_value_of_a_wrong_type_never_costs_the_key(nodes: object, node: object, value: object) -> None:
    """The type of each value is checked before it is used."""
    own = {"NodeName": value, "Incarnation": value, "Attempt": value, "ClaimTime": value}
    entries = [node, {"Name": node, "Addr": node, "Meta": node}, {"Name": "b", "Addr": "192.0.2.1", "Meta": node}]

    assert parse_state(file_with(Nodes=nodes, Wesher=value)).cluster_key == KEY
    state = parse_state(file_with(Nodes=entries, Wesher={"Own": own}))
    assert (state.cluster_key, state.nodes[-1].gossip_addr, state.local_node) == (KEY, "192.0.2.1", None)


Edit = tuple[float, int, bytes]
edits = st.lists(st.tuples(st.floats(0, 1), st.integers(0, 3), st.binary(max_size=4)), min_size=1, max_size=4)


@given(st.sampled_from([GO_026, GO_MASTER, render_state(FULL)]), edits)
def test_mutated_files_raise_only_state_error_and_never_quote_the_key(data: bytes, changes: list[Edit]) -> None:
    """A file that is accepted can be written and read again."""
    for place, removed, inserted in changes:
        at = int(place * len(data))
        data = data[:at] + inserted + data[at + removed :]
    outcome = parse_or_refuse(data)

    message = outcome.reason if isinstance(outcome, StateError) else outcome.remark or ""
    assert KEY_TEXT not in message
    assert base64.b64encode(CAPTURED_KEY).decode() not in message
    if not isinstance(outcome, StateError):
        assert parse_state(render_state(outcome)) == outcome


def test_the_number_of_nodes_that_are_read_is_limited() -> None:
    """An attacker in the agent may leave a file with hundreds of thousands of nodes, and this node would try to join
    each of them."""
    nodes = [{"Name": f"n{number}", "Addr": "192.0.2.1"} for number in range(MAX_NODES + 10)]
    text = json.dumps({"ClusterKey": base64.b64encode(bytes(32)).decode(), "Nodes": nodes})
    assert [node.name for node in parse_state(text.encode()).nodes] == [f"n{number}" for number in range(MAX_NODES)]


# --- the last state of a member


def test_the_last_state_of_a_member_is_in_a_field_that_go_does_not_read():
    """A newer memberlist has a field State with a number. With a text there, Go would refuse the whole file, with the
    key."""
    node = SavedNode("b", "192.0.2.1", None, 217_000_000, LastState.FAILED)
    (written,) = json.loads(render_state(SavedState(KEY, (node,), None)))["Nodes"]
    assert written == {"Name": "b", "Addr": "192.0.2.1", "Wesher": {"Seen": 217_000_000, "Last": "failed"}}


@pytest.mark.parametrize(
    "last_state",
    [
        *(None, 7, "alive", [], {}, {"Seen": 5}, {"Last": "left"}, {"Seen": "5", "Last": "left"}),
        *({"Seen": -1, "Last": "left"}, {"Seen": 2**32, "Last": "left"}, {"Seen": True, "Last": "left"}),
    ],
)
def test_a_member_whose_last_state_cannot_be_read_is_still_read(last_state):
    """The member counts as alive at the time when the file is read."""
    data = file_with(Nodes=[{"Name": "b", "Addr": "192.0.2.1", "Wesher": last_state}])
    assert parse_state(data).nodes == (SavedNode("b", "192.0.2.1", None),)


def test_an_unknown_last_state_counts_as_alive():
    """A newer version has written it. The remark tells the caller to keep a copy of the file."""
    data = file_with(Nodes=[{"Name": "b", "Addr": "192.0.2.1", "Wesher": {"Seen": 5, "Last": "asleep"}}])
    state = parse_state(data)
    assert state.nodes == (SavedNode("b", "192.0.2.1", None, 5),)
    assert state.remark is not None


@pytest.mark.parametrize("seen", [-1, 2**32])
def test_a_time_out_of_range_cannot_be_saved(seen):
    """The time is a u32."""
    with pytest.raises(ValueError, match="u32"):
        SavedNode("b", "192.0.2.1", None, seen)


# --- cluster keys after a change

SECOND, THIRD = b"\x02" * 32, b"\x03" * 32
RING = ClusterKeys(
    (
        HeldKey(SECOND, 5, KeyPhase.USED, 90),
        HeldKey(THIRD, 9, KeyPhase.INSTALLED, 100, 86_000),
        HeldKey(KEY, seconds_left=60),
    ),
    (DroppedKey(b"abcd", KeyPhase.USED), DroppedKey(b"efgh", KeyPhase.INSTALLED)),
)
CHANGED = SavedState(SECOND, (NODE,), OWN, keys=RING)


def test_all_cluster_keys_are_read_again() -> None:
    """The primary key is in the field that Go reads."""
    assert parse_state(render_state(CHANGED)) == CHANGED
    assert parse_state(render_state(CHANGED)).remark is None
    assert json.loads(render_state(CHANGED))["ClusterKey"] == base64.b64encode(SECOND).decode()


def test_a_cluster_with_its_first_key_saves_nothing_about_rotations() -> None:
    assert render_state(SavedState(KEY, (), None, keys=ClusterKeys.from_key(KEY))) == render_state(
        SavedState(KEY, (), None)
    )
    assert parse_state(render_state(SavedState(KEY, (), None))).keys is None


def test_the_time_left_for_a_key_is_saved_in_whole_seconds() -> None:
    """The time is rounded down."""
    keys = ClusterKeys((HeldKey(SECOND, 5), HeldKey(KEY, seconds_left=59.9)))
    found = parse_state(render_state(SavedState(SECOND, (), None, keys=keys))).keys
    assert found is not None
    assert [key.seconds_left for key in found.held] == [None, 59]


def test_if_another_cluster_key_is_in_the_file_only_this_key_is_used() -> None:
    """An operator has written it there, or a Go node has used the file since."""
    file = json.loads(render_state(CHANGED))
    file["ClusterKey"] = base64.b64encode(b"\x09" * 32).decode()
    state = parse_state(json.dumps(file, indent=2).encode())
    assert (state.cluster_key, state.keys) == (b"\x09" * 32, None)
    assert state.remark is not None


@pytest.mark.parametrize(
    ("where", "member", "value"),
    [
        ("Keys", "Key", "no key"),
        ("Keys", "Key", KEY_TEXT[:-4]),
        ("Keys", "Key", KEY_TEXT),
        ("Keys", "Epoch", -1),
        ("Keys", "Epoch", True),
        ("Keys", "Epoch", "5"),
        ("Keys", "Phase", "PERHAPS"),
        ("Keys", "Phase", "INSTALLED"),
        ("Keys", "Grace", 59),
        ("Keys", "Grace", False),
        ("Keys", "Left", "soon"),
        ("Keys", "Left", True),
        ("Keys", "Left", -1),
        pytest.param("Keys", "Left", 5, id="the primary key is dropped"),
        ("DroppedKeys", "Fingerprint", "61"),
        ("DroppedKeys", "Fingerprint", "no hex !"),
        ("DroppedKeys", "Phase", 2),
    ],
)
def test_if_one_of_the_keys_is_invalid_only_the_cluster_key_is_used(where: str, member: str, value: object) -> None:
    """Some of the keys would be worse than none. The remark shows that there were more."""
    file = json.loads(render_state(CHANGED))
    file["Wesher"][where][0][member] = value
    state = parse_state(json.dumps(file, indent=2).encode())
    assert (state.cluster_key, state.keys) == (SECOND, None)
    assert state.remark is not None


def test_an_old_key_without_a_time_limit_is_invalid() -> None:
    """Only the primary key has none."""
    file = json.loads(render_state(CHANGED))
    file["Wesher"]["Keys"][2]["Left"] = None
    assert parse_state(json.dumps(file, indent=2).encode()).keys is None


def test_a_list_of_thousands_of_keys_is_ignored() -> None:
    """Only this node's uid can write it, but the parser must not run for minutes."""
    file = json.loads(render_state(CHANGED))
    file["Wesher"]["DroppedKeys"] *= 60
    assert parse_state(json.dumps(file, indent=2).encode()).keys is None


def test_the_cluster_key_must_be_the_primary_key() -> None:
    """Otherwise the node would use another key after a restart."""
    with pytest.raises(ValueError, match="seals"):
        SavedState(KEY, (), None, keys=RING)


# --- ended incarnations


def test_the_last_incarnations_of_members_that_are_gone_are_read_again():
    """The members keep their order."""
    state = SavedState(KEY, (), None, ended_incarnations=(("b", 5), ("a", 2**32 - 1)))
    assert json.loads(render_state(state))["Wesher"]["Ended"][0] == {"Name": "b", "Incarnation": 5}
    assert parse_state(render_state(state)) == state


@pytest.mark.parametrize(
    "bad",
    [
        None,
        "b",
        {},
        {"Name": "b"},
        {"Name": "", "Incarnation": 5},
        {"Name": "b", "Incarnation": -1},
        {"Name": "b", "Incarnation": 2**32},
        {"Name": "b", "Incarnation": True},
        {"Name": "b", "Incarnation": "5"},
    ],
    ids=str,
)
def test_an_invalid_ended_incarnation_is_left_out_alone(bad):
    """The others and the key are read."""
    good = {"Name": "a", "Incarnation": 0}
    state = parse_state(file_with(Wesher={"Version": 1, "Ended": [bad, good]}))
    assert (state.cluster_key, state.ended_incarnations) == (KEY, (("a", 0),))
    assert parse_state(file_with(Wesher={"Ended": bad})).ended_incarnations == ()


def test_the_number_of_ended_incarnations_that_are_read_is_limited():
    """A file of an attacker must not fill the memory."""
    entries = [{"Name": f"n{number}", "Incarnation": 1} for number in range(MAX_NODES + 5)]
    assert len(parse_state(file_with(Wesher={"Ended": entries})).ended_incarnations) == MAX_NODES


@pytest.mark.parametrize(
    ("value", "answered"), [(True, True), (False, False), (1, False), ("yes", False), (None, False)]
)
def test_the_information_that_a_member_has_answered_is_read_again(value, answered):
    """Only the value true means this."""
    node = {"Name": "b", "Addr": "192.0.2.1", "Wesher": {"Seen": 5, "Last": "failed", "Answered": value}}
    (found,) = parse_state(file_with(Nodes=[node])).nodes
    assert found == SavedNode("b", "192.0.2.1", None, 5, LastState.FAILED, answered)


@pytest.mark.parametrize(
    ("value", "key"), [("d84e1f6a", b"\xd8\x4e\x1f\x6a"), ("d84e1f6", b""), ("d84e1f6x", b""), (5, b""), (None, b"")]
)
def test_the_key_under_which_a_member_answered_is_read_again(value, key):
    """An invalid one counts as unknown."""
    node = {"Name": "b", "Addr": "192.0.2.1", "Wesher": {"Seen": 5, "Last": "failed", "Key": value}}
    state = parse_state(file_with(Nodes=[node]))
    assert state.nodes == (SavedNode("b", "192.0.2.1", None, 5, LastState.FAILED, working_key=key),)
    assert parse_state(render_state(state)).nodes == state.nodes


# --- what owners have signed

SIGNATURE = bytes(range(64))
SOURCES = tuple(RevocationSource(KEY, Endpoint(ip_address(addr), 7946)) for addr in ("192.0.2.1", "2001:db8::1"))
SIGNED = SavedState(KEY, (), None, statements=(SignedStatement(b"\2" + KEY, SIGNATURE),), revocation_sources=SOURCES)


def test_the_statements_of_owners_and_the_revocation_sources_are_read_again():
    """Each statement is in base64, after its signature. Without an owner, the file has neither."""
    ours = json.loads(render_state(SIGNED))["Wesher"]
    assert ours["Doors"][0] == {"Key": base64.b64encode(KEY).decode(), "Addr": "192.0.2.1", "Port": 7946}
    assert [base64.b64decode(text) for text in ours["Statements"]] == [SIGNATURE + b"\2" + KEY]
    assert parse_state(render_state(SIGNED)) == SIGNED
    assert parse_state(render_state(SIGNED)).remark is None
    assert json.loads(render_state(SavedState(KEY, (), None)))["Wesher"] == {"Version": 1}


@pytest.mark.parametrize("size", [0, 1, 64, 320, 1000])
def test_an_invalid_statement_is_left_out_alone(size):
    """The others and the cluster key are read. The remark tells the caller to keep a copy."""
    file = json.loads(render_state(SIGNED))
    file["Wesher"]["Statements"].insert(0, base64.b64encode(bytes(size)).decode())
    state = parse_state(json.dumps(file).encode())
    assert state == SIGNED
    assert state.remark is not None


@pytest.mark.parametrize("change", [{"Key": "no base64"}, {"Addr": "db1"}, {"Port": 0}, {"Port": 65536}, {"Port": "1"}])
def test_an_invalid_revocation_source_costs_nothing_else(change):
    file = json.loads(render_state(SIGNED))
    file["Wesher"]["Doors"][0] |= change
    assert parse_state(json.dumps(file).encode()) == replace(SIGNED, revocation_sources=SOURCES[1:])
