"""The sockets of the helper refuse descriptors, also from a client that has connected early."""

import os
import socket
from collections.abc import Iterator

import pytest

from tests.lab.kernel import SO_PASSRIGHTS, can_refuse_descriptors
from wesher.warden.passed_fds import refuse_passed_fds

pytestmark = pytest.mark.needs(can_refuse_descriptors(), "socket that refuses descriptors (Linux 6.16)")


@pytest.fixture
def descriptor() -> Iterator[int]:
    """Return a descriptor that a test can send."""
    fd = os.open(os.devnull, os.O_RDONLY)
    yield fd
    os.close(fd)


@pytest.mark.covers("T-20")
def test_a_client_that_is_not_accepted_yet_cannot_send_a_descriptor(descriptor: int) -> None:
    """The helper listens early, and accepts a client only at the end of its start."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        refuse_passed_fds(listener)
        listener.bind("")
        listener.listen(4)
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as early:
            early.connect(listener.getsockname())
            with pytest.raises(PermissionError):
                socket.send_fds(early, [b"x"], [descriptor])
            assert early.send(b"x") == 1


def test_the_agent_cannot_send_a_descriptor_over_a_socket_pair(descriptor: int) -> None:
    """The launcher sets the option on the helper's end before the agent gets the other one."""
    agent_end, helper_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with agent_end, helper_end:
        refuse_passed_fds(helper_end)
        with pytest.raises(PermissionError):
            socket.send_fds(agent_end, [b"x"], [descriptor])


def test_the_listener_of_a_separate_helper_refuses_descriptors(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The helper makes this socket for --listen."""
    from wesher.launcher.helper_service import _listen

    path = str(tmp_path_factory.mktemp("door") / "socket")
    with _listen(path, os.getuid()) as listener:
        assert listener.getsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS) == 0
