"""What the real ssh does if its ControlMaster exits just as it is asked something."""

import select
import shutil
import socket
import tempfile
import threading
from collections.abc import Callable

import pytest

from tests.lab.ci import skip_but_in_ci
from wesher.owner.remote.connection import Connection, Target


def hang_up(listener: socket.socket) -> None:
    listener.accept()[0].close()


@pytest.mark.parametrize("ask", [Connection.close, Connection.borrow])
def test_a_dying_master_causes_no_new_login(ask: Callable[[Connection], object]) -> None:
    if shutil.which("ssh") is None:
        skip_but_in_ci("ssh is not installed")
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as directory,  # a socket's path has to be short
        socket.create_server(f"{directory}/master", family=socket.AF_UNIX) as master,
        socket.create_server(("127.0.0.1", 0)) as sshd,
    ):
        options = "-F/dev/null", f"-S{directory}/master", "-oConnectTimeout=1"
        target = Target(f"ssh://127.0.0.1:{sshd.getsockname()[1]}", options)
        dying = threading.Thread(target=hang_up, args=[master], daemon=True)
        dying.start()
        assert not ask(Connection(target, directory, {}, _name="master"))
        dying.join()
        assert select.select([sshd], [], [], 0)[0] == []
