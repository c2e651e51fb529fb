"""A settings file means the same to wesher and to systemd, or it has a mistake with a line number."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable
from glob import glob
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.lab.ci import skip_but_in_ci
from wesher.common.config.env_file import parse_env_file
from wesher.common.service.instance import BadSettingsFile, check_env_text, read_variables

CHECKOUT = Path(__file__).parents[4]
KEY = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2U="

ACCEPTED = {
    "plain": b"WESHER_ALLOW=web*:80,db\n",
    "no last newline": b"WESHER_ALLOW=web*:80,db",
    "CRLF": b"# rules\r\n\r\nWESHER_ALLOW=web*:80,db\r\n",
    "spaces": b" \tWESHER_ALLOW = web*:80,db \n",
    "double quotes": b'WESHER_ALLOW="web*:80,db"\n',
    "single quotes": b"WESHER_ALLOW='web*:80,db' \n",
    "continued": b"WESHER_ALLOW=web*:80,\\\ndb\n",
    "continued in quotes": b'WESHER_ALLOW="web*:80,\\\ndb"\n',
    "Latin-1 in a comment": b"# caf\xe9\nWESHER_ALLOW=web*:80,db\n",
    "byte order mark before a comment": b"\xef\xbb\xbf# rules\r\nWESHER_ALLOW=web*:80,db\r\n",
    "commented out with its backslash": b"#WESHER_ALLOW=a,\\\n#b\nWESHER_ALLOW=web*:80,db\n",
    "other programs' variables": b"TZ=UTC\nGOMAXPROCS=2\nMATCH='ip daddr 192.0.2.7'\nWESHER_ALLOW=web*:80,db\n",
    "an empty line of rules above": b"WESHER_ALLOW=\nWESHER_ALLOW=web*:80,db\n",
    "an invalid value that is overridden": b"WESHER_MTU=x\nWESHER_MTU=1300\nWESHER_ALLOW=web*:80,db\n",
}

REFUSED = [
    (b"export WESHER_ALLOW=web", "export"),
    (b"\xef\xbb\xbfWESHER_ALLOW=web", "byte order mark"),
    (b"\xef\xbb\xbf# a='\nWESHER_ALLOW=web", "byte order mark"),
    (b"# see C:\\\nWESHER_ALLOW=web", "ends in a backslash"),
    (b"NOTE=caf\xe9\nWESHER_ALLOW=web", "0xE9 is not UTF-8"),
    ("WESHER_ALLOW=web".encode("utf-16"), "UTF-16"),
    ("WESHER_ALLOW=web".encode("utf-16-le"), "NUL"),
    (b"# rules\0\nWESHER_ALLOW=web", "NUL"),
    (b"# rules\rWESHER_ALLOW=web\r", "carriage return"),
    ("WESHER_ALLOW\u00a0=web".encode(), "U+00A0"),
    ("WESHER_ALLOW=\u201cweb\u201d".encode(), "allow: "),
    (b"WESHER_ALOW=web", "did you mean WESHER_ALLOW?"),
    (b"wesher_allow=web", "did you mean WESHER_ALLOW?"),
    (b"WESCHER_ALLOW=web", "did you mean WESHER_ALLOW?"),
    (b"WESHERALLOW=web", "did you mean WESHER_ALLOW?"),
    (b"WHESER_ALLOW=web", "did you mean WESHER_ALLOW?"),
    (b"allow=web", "did you mean WESHER_ALLOW?"),
    (b"WESHER_ACL=web", "no setting WESHER_ACL"),
    (b"WESHER-ALLOW=web", "not a setting"),
    (b"WESHER_ALLOW: web", "not a setting"),
    (b"WESHER_ALLOW+=web", "not a setting"),
    (b". /etc/rules", "not a setting"),
    (b"WESHER_ALLOW=web # and db", "comment"),
    (b'WESHER_ALLOW="web" # and db', "comment"),
    (b"WESHER_ALLOW=web,\\\n#db,\\\nci", "comment"),
    (b'WESHER_JOIN="db1\nWESHER_ALLOW=web', "quotes"),
    (b'WESHER_ALLOW="web,\n db"', "quotes"),
    (b'WESHER_ALLOW="web*":22', "quotes"),
    (b"WESHER_ALLOW=web\\*:22", "backslash"),
    (b"WESHER_JOIN=db1,\\\nWESHER_ALLOW=web", "a line of its own"),
    (b"TZ=UTC WESHER_ALLOW=web", "a line of its own"),
    (b"WESHER_ALLOW=web,\\\r\ndb\r", "backslash"),
    (b'WESHER_ALLOW="$ADMINS,web"', "expands neither"),
    (b"WESHER_ALLOW=web;db", "at `;`"),
    (b"WESHER_ALLOW=web\nWESHER_ALLOW=", "line 4 sets WESHER_ALLOW again"),
    (b"WESHER_ALLOW=web:8o", "allow: '8o' is not a valid port"),
    (b"WESHER_NO_RELAY=perhaps", "no-relay: "),
]


def decode(content: bytes) -> str:
    return content.decode("utf-8", "surrogateescape")


@pytest.mark.parametrize("content", ACCEPTED.values(), ids=ACCEPTED)
def test_a_file_as_people_save_it_has_the_same_rules(content: bytes) -> None:
    check_env_text("file", decode(content))
    assert read_variables(decode(content))["WESHER_ALLOW"] == "web*:80,db"


@pytest.mark.parametrize(("content", "cause"), REFUSED)
def test_a_mistake_is_refused_with_its_line_and_cause(content: bytes, cause: str) -> None:
    with pytest.raises(BadSettingsFile, match=f"^file, line 3: .*{re.escape(cause)}"):
        check_env_text("file", decode(b"WESHER_MTU=\\\n1300\n" + content + b"\n"))


@pytest.mark.parametrize(
    "line",
    [
        f"export WESHER_CLUSTER_KEY={KEY}",
        f"WESHER_CLUSTERKEY={KEY}",
        f"WESHER_CLUSTER_KEY={KEY}x",
        f"WESHER_CLUSTER_KEY {KEY}",
        f"WESHER_MTU=1300\\\nWESHER_CLUSTER_KEY={KEY}",
        f"WESHER_MTU=1300 WESHER_CLUSTER_KEY={KEY}",
        f"WESHER_CLUSTER_KEY{KEY}",
        KEY,
    ],
)
def test_no_mistake_shows_the_cluster_key(line: str) -> None:
    with pytest.raises(BadSettingsFile) as caught:
        check_env_text("file", line)
    assert KEY[:12] not in str(caught.value)


def test_the_shipped_file_has_no_mistake() -> None:
    text = (CHECKOUT / "dist/systemd/default").read_text()
    check_env_text("file", text)
    assert read_variables(text) == {}


@pytest.fixture(scope="module")
def ask_systemd(tmp_path_factory: pytest.TempPathFactory) -> Callable[[bytes], dict[str, str] | None]:
    """Return a function that has systemd's own parser read a file. Its result is None if that skips the whole file."""
    libraries = glob("/usr/lib*/systemd/libsystemd-shared-*.so") + glob("/usr/lib/*/systemd/libsystemd-shared-*.so")
    if not libraries:
        skip_but_in_ci("this machine has no systemd")
    library = ctypes.CDLL(libraries[0])
    path = tmp_path_factory.mktemp("systemd") / "file"

    def ask(content: bytes) -> dict[str, str] | None:
        path.write_bytes(content)
        entries = ctypes.POINTER(ctypes.c_char_p)()
        if library.load_env_file(None, bytes(path), ctypes.byref(entries)) < 0:
            return None
        variables = {}
        index = 0
        while entries and entries[index]:
            name, _, value = entries[index].decode().partition("=")
            variables[name] = value
            index += 1
        return variables

    return ask


PIECES = [b"x", b"y", b" ", b"\t", b"=", b"#", b";", b'"', b"'", b"\\", b"\\\n", b"\r", b"\xe9", b"\xc3\xa9", b"\0"]
STARTS = [b"A=", b"B=", b" A = ", b'B="', b"A='", b"#", b"", b"\xef\xbb\xbf#", b"export A="]
LINES = st.tuples(
    st.sampled_from(STARTS),
    st.lists(st.sampled_from(PIECES), max_size=4).map(b"".join),
    st.sampled_from([b"\n", b"\n", b'"\n', b"'\n", b"\r\n", b""]),
).map(b"".join)


@pytest.mark.full
@settings(max_examples=1500)
@given(content=st.lists(LINES, max_size=3).map(b"".join))
def test_systemd_reads_every_file_without_a_mistake_in_the_same_way(
    ask_systemd: Callable[[bytes], dict[str, str] | None], content: bytes
) -> None:
    if not parse_env_file(decode(content)).mistakes:
        assert ask_systemd(content) == read_variables(decode(content))
