"""A command's handle on the daemon: where its control socket is, and typed requests to it."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from wesher.admin.control import client
from wesher.admin.control.client import AccessDenied, Answer, DaemonNotRunning
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host.reader import delegate, needs_reader, start_reader
from wesher.common.host.root_calls import RootCall

if TYPE_CHECKING:
    from wesher.admin.control.public_answers import PublicView
    from wesher.common.service.running_helper import ConfiguredSettings

_HELPER_DIRECTORY: Final = "/run/wesher-priv"
"""Holds the helpers' sockets, and must not be mistaken for the runtime directory of an interface called `priv`."""

_T = TypeVar("_T", bound=Answer)


@dataclass(frozen=True, slots=True)
class Daemon:
    """The daemon that --runtime-dir and --interface select, whether or not it is running.

    Call `drop_root` before the first request. Every request may raise DaemonNotRunning or ControlSocketError.
    """

    runtime_dir: str
    interface: str

    @property
    def socket_path(self) -> str:
        """The control socket. An instance such as wesher@lab has its own directory, RUNTIME_DIR-INTERFACE. If that
        exists, we look only there, because another agent could have put a socket of that name in the shared one."""
        own_directory = f"{self.runtime_dir}-{self.interface}"
        has_own_directory = (
            delegate(RootCall.FIND_RUNTIME_DIRECTORY, os.path.isdir, own_directory)()
            and own_directory != _HELPER_DIRECTORY
        )
        directory = own_directory if has_own_directory else self.runtime_dir
        return f"{directory}/{self.interface}.sock"

    @property
    def settings(self) -> ConfiguredSettings:
        """What the administrator has configured, read afresh and without relying on the agent."""
        from wesher.common.service.running_helper import ConfiguredSettings  # noqa: PLC0415 - most commands never need it

        return ConfiguredSettings(self.interface)

    def get(self, kind: type[_T]) -> _T:
        """GET `kind.PATH`, and return the answer as a `kind`."""
        with self._explain_absence():
            return client.get(self.socket_path, kind)

    def get_or_public_view(self, kind: type[_T]) -> _T | PublicView:
        """Like `get`, but a user who may not use the control socket gets the public view, if the daemon offers one."""
        try:
            return self.get(kind)
        except AccessDenied:
            path = f"{self.socket_path.removesuffix('.sock')}.public"
            if not os.path.lexists(path):
                raise
        with self._explain_absence():
            return client.get_public_view(path)

    def post(self, kind: type[_T], arguments: Mapping[str, Any]) -> _T:
        """POST to `kind.PATH`, and return the answer as a `kind`. Raises CommandError if the daemon refuses."""
        with self._explain_absence():
            return client.post(self.socket_path, kind, arguments)

    def stream(self, kind: type[_T], subpath: str, *, is_endless: bool) -> Iterator[_T]:
        """Yield the lines of a streamed answer as they arrive. See `client.stream`."""
        with self._explain_absence():
            yield from client.stream(self.socket_path, kind, subpath, is_endless=is_endless)

    @contextmanager
    def _explain_absence(self) -> Iterator[None]:
        """If the daemon isn't running but is installed as a service, add the service's state to the error."""
        try:
            yield
        except DaemonNotRunning:
            if self.runtime_dir != OPTIONS_BY_NAME["runtime-dir"].default:
                raise
            service = _delegate_describing(self.interface)()
            if not service:
                raise
            raise DaemonNotRunning(f"no daemon is listening on {self.socket_path}: {service}") from None


def drop_root(daemon: Daemon, *calls: RootCall) -> None:
    """Carry on in a child process without privileges, the reader (host/reader.py), which can query `daemon`. For
    anything else that takes root, it can only make these `calls`, which must have been delegated by now.

    This does nothing if the command isn't root, has dropped root already, or has called `keep_root`.
    """
    if needs_reader():
        client.delegate_connecting(daemon.socket_path)
        _delegate_describing(daemon.interface)
        start_reader(*calls)


def _delegate_describing(interface: str) -> Callable[[], str]:
    """Return a function that describes the stopped service. Without D-Bus, only root can ask systemd."""
    return delegate(RootCall.DESCRIBE_STOPPED_SERVICE, _describe_stopped_service, interface)


def _describe_stopped_service(interface: str) -> str:
    from wesher.common.service.systemd import describe_stopped_service  # noqa: PLC0415 - slow, and only needed here

    instance_name = "" if interface == OPTIONS_BY_NAME["interface"].default else interface
    return describe_stopped_service(instance_name)
