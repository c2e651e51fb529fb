"""What `wesher join` learns from the contacts of a mesh with an owner. tests/e2e/test_mesh_view.py has other meshes."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address

import pytest

from tests.unit.agent.configs import KEY
from tests.unit.agent.owned_node import Other
from tests.unit.real_helper import OWNER
from wesher.admin.joining import mesh_view
from wesher.admin.joining.mesh_view import NOT_WESHER, MeshView, _query_mesh
from wesher.common.config.options import Contact
from wesher.common.wire.codec import encode
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import DoorAnswer
from wesher.common.wire.messages import PushPull
from wesher.common.wire.stream import encrypt_stream

DB, WEB, NEW = Other("db"), Other("web", has_token=True), Other("new")


@contextmanager
def answering(host: str, plain: bytes) -> Iterator[Contact]:
    def serve() -> None:
        with listener.accept()[0] as stream:
            stream.recv(65536)
            stream.sendall(encrypt_stream(plain, Keyring([KEY]), bytes(12)))

    with socket.create_server((host, 0)) as listener:
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        yield Contact(*listener.getsockname())
        thread.join()


def look_at(*answers: DoorAnswer | bytes) -> MeshView:
    """Return NEW's view of contacts at 127.0.0.1, 127.0.0.2 and so on."""
    with ExitStack() as stack:
        contacts = [stack.enter_context(answering(f"127.0.0.{n}", bytes(one))) for n, one in enumerate(answers, 1)]
        return _query_mesh(contacts, KEY, NEW.name, NEW.public_key, token_key=b"")


def list_contacts(view: MeshView) -> list[tuple[str, object]]:
    return [(one.name.raw, one.addr) for one in view.contacts]


def test_each_contact_is_named_after_its_certificate_at_the_first_address_that_answers() -> None:
    db = DoorAnswer(DB.certificate.chain, (OWNER.revoke(bytes(32)),))
    view = look_at(db, DoorAnswer(WEB.certificate.chain), db)
    assert (view.cluster_key, view.failures, view.namesake) == (KEY, (), None)
    assert list_contacts(view) == [("db", ip_address("127.0.0.1")), ("web", ip_address("127.0.0.2"))]


def test_a_contact_that_awaits_approval_goes_by_its_address() -> None:
    assert list_contacts(look_at(DoorAnswer(()))) == [("127.0.0.1", ip_address("127.0.0.1"))]


def test_a_node_is_not_its_own_contact() -> None:
    view = look_at(DoorAnswer(NEW.certificate.chain))
    assert (view.cluster_key, view.contacts) == (KEY, ())


def test_a_malformed_answer_costs_only_that_contact() -> None:
    db = DoorAnswer(DB.certificate.chain)
    view = look_at(bytes(db)[:1], bytes(db)[:-1], db)
    assert (view.failures, list_contacts(view)) == ((NOT_WESHER, NOT_WESHER), [("db", ip_address("127.0.0.3"))])


def test_an_empty_member_list_costs_only_that_contact() -> None:
    empty_list = encode(PushPull(join=True, nodes=()))
    view = look_at(empty_list, DoorAnswer(DB.certificate.chain))
    assert (view.failures, list_contacts(view)) == ((NOT_WESHER,), [("db", ip_address("127.0.0.2"))])


@pytest.mark.parametrize(
    ("answerer", "silent_name", "is_public", "token_key", "is_awaited"),
    [
        pytest.param(DB, "db", False, bytes(32), False, id="another address of the same member"),
        pytest.param(DB, "web", True, b"", False, id="a private address, from outside"),
        pytest.param(DB, "web", True, bytes(32), True, id="a member that may know of a revocation"),
        pytest.param(DB, "web", False, b"", True, id="another member in this network"),
        pytest.param(NEW, "new", True, b"", True, id="only this node has answered"),
    ],
)
def test_a_silent_contact_is_awaited_and_reported_only_if_it_matters(
    monkeypatch: pytest.MonkeyPatch,
    answerer: Other,
    silent_name: str,
    is_public: bool,
    token_key: bytes,
    is_awaited: bool,
) -> None:
    monkeypatch.setattr(mesh_view, "_TIMEOUT_S", 0.6 if is_awaited else 30)
    monkeypatch.setattr(mesh_view, "is_private", lambda ip: not is_public or str(ip) != "127.0.0.1")
    with (
        socket.create_server(("127.0.0.2", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),  # fills the backlog
        answering("127.0.0.1", bytes(DoorAnswer(answerer.certificate.chain))) as contact,
    ):
        contacts = [Contact(*silent.getsockname()), contact]
        view = _query_mesh(contacts, KEY, NEW.name, NEW.public_key, token_key, {"127.0.0.2": silent_name})
    expected = (errno.ETIMEDOUT,) if is_awaited else ()
    assert view.failures[:1] == expected
