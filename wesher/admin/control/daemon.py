"""A command's handle on the daemon: where its control socket is, and typed requests to it."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

from wesher.admin.control import client
from wesher.admin.control.client import AccessDenied, Answer, DaemonNotRunning
from wesher.common.config.options import OPTIONS_BY_NAME
from wesher.common.host.reader import delegate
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

    Every request may raise DaemonNotRunning or ControlSocketError.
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
        describe_service = delegate(
            RootCall.DESCRIBE_STOPPED_SERVICE, _describe_stopped_service, self.interface
        )  # without D-Bus, only root can ask
        try:
            yield
        except DaemonNotRunning:
            if self.runtime_dir != OPTIONS_BY_NAME["runtime-dir"].default:
                raise
            service = describe_service()
            if not service:
                raise
            raise DaemonNotRunning(f"no daemon is listening on {self.socket_path}: {service}") from None


def _describe_stopped_service(interface: str) -> str:
    from wesher.common.service.systemd import describe_stopped_service  # noqa: PLC0415 - slow, and only needed here

    instance_name = "" if interface == OPTIONS_BY_NAME["interface"].default else interface
    return describe_stopped_service(instance_name)
