"""Stop wesher on the nodes that `remove` retires.

The revocation is the one step that must happen, so a node is normally stopped afterwards. But the revocation would end
a login that runs through the mesh, so such a node is stopped just before. `wesher leave` ends that login too, so its
answer never arrives, which is why other nodes have to confirm that it has left.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from typing import Final

from wesher.common.mesh_file.inventory import Inventory, Login
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Running
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.local.project import list_logins
from wesher.owner.remote.paths import is_in_mesh
from wesher.owner.remote.session import Session, check_mesh, read_facts, read_running, retry
from wesher.owner.remote.ssh import Host, NotInstalled, Unreachable

_LEAVE_TIMEOUT_S: Final = 30.0
_UNLIKELY_ANSWER_TIMEOUT_S: Final = 10.0  # for an answer that is unlikely to come
_MAX_OBSERVERS: Final = 3


class Fate(Enum):
    """What has become of wesher on a removed node's host."""

    STOPPED = auto()
    SEEN_LEAVING = auto()  # other nodes have seen it leave
    GONE_ALREADY = auto()
    UNREACHED = auto()  # it has no login, or ssh got nowhere, as with a machine that no longer exists
    FAILED = auto()  # the host has answered, but wesher may still run there


@dataclass(eq=False)
class Departure:
    """Runs `wesher leave` on the nodes that `remove` retires, and records in `fates` how that has gone for each.

    A node that is still to be stopped has the fate FAILED, until we know that it has stopped.
    """

    session: Session
    inventory: Inventory
    fates: dict[str, Fate]  # of the nodes with a login; FAILED until shown otherwise
    facts: Mapping[str, Facts] = field(default_factory=dict)  # of those that have answered for this mesh

    @classmethod
    def begin(cls, session: Session, inventory: Inventory, names: Collection[str]) -> Departure:
        """Log in to those of these nodes that have a login, and learn where there is anything to stop."""
        logins = {name: login for name, login in list_logins(inventory).items() if name in names}
        session.log_in(logins, any_will_do=True)  # a host that fails must not keep us from the others

        def read_own_facts(host: Host) -> Facts:
            facts = read_facts(host)
            if facts.is_member:  # wesher must not be stopped for another mesh
                check_mesh(host, facts, inventory)
            return facts

        facts = session.each("reading its state", read_own_facts, logins)

        fates = {}
        for name in logins:
            failure = session.failures.get(name)
            if isinstance(failure, NotInstalled) or (name in facts and not facts[name].is_member):
                fates[name] = Fate.GONE_ALREADY
                session.failures.pop(name, None)  # with nothing to stop, a missing wesher is no error
                session.dismiss([name])
            elif isinstance(failure, Unreachable) and not session.hosts[name].is_logged_in:
                fates[name] = Fate.UNREACHED
            else:
                fates[name] = Fate.FAILED  # until it is stopped
        return cls(session, inventory, fates, facts)

    def list_reached_through_mesh(self) -> list[str]:
        """Return the nodes that still have to be stopped, and whose login the revocation would end, because it runs
        through the mesh."""
        names = []
        for name in self._list_pending():
            node = self.facts[name].running
            # We may know the login's TCP connection as this computer sees it, and as the host does. Either counts.
            for path in self.session.hosts[name].list_paths():
                # Use the overlay net that the node reports, because the file may have none.
                is_to_overlay_address = node is not None and path.target in node.net
                if is_to_overlay_address or is_in_mesh(path.source, self.inventory):
                    names.append(name)
                    break
        return names

    def stop_without_answer(self, names: Collection[str], observers: Sequence[str]) -> None:
        """Stop nodes whose login runs through the mesh, and so ends before `wesher leave` can answer.

        The `observers` are nodes that stay. We compare their member lists before and after, and wait until one of them
        has seen each node leave. A node that nobody sees leaving keeps the fate FAILED.
        """
        if not names:
            return
        session = self.session
        observers = observers[:_MAX_OBSERVERS]
        states_before, _ = session.try_each(read_running, observers)

        self._send_leave(names, _UNLIKELY_ANSWER_TIMEOUT_S)
        unanswered = {name for name in names if isinstance(session.failures.get(name), Unreachable)}
        if not unanswered:
            return

        def find_departed() -> set[str]:
            states, _ = session.try_each(read_running, states_before)
            departed: set[str] = set()
            for observer, state in states.items():
                departed |= _list_departed(states_before[observer], state)
            return departed & unanswered

        with terminal.step(abbreviate_list(sorted(unanswered)), "waiting until the others see it leave"):
            departed = retry(_LEAVE_TIMEOUT_S, find_departed, is_good=lambda departed: departed == unanswered)
        for name in departed:
            self.fates[name] = Fate.SEEN_LEAVING
            del session.failures[name]  # the lost connection was only the result of its leaving
        session.dismiss(departed)

    def stop_rest(self) -> None:
        """Run `wesher leave` on each node that is still running, unless an earlier step has failed there."""
        self._send_leave(self._list_pending(), _LEAVE_TIMEOUT_S)

    def _list_pending(self) -> list[str]:
        """Return the nodes that still run, and on which nothing has failed so far."""
        return [name for name in self.session.working if self.fates.get(name) is Fate.FAILED]

    def _send_leave(self, names: Collection[str], timeout_s: float) -> None:
        """Run `wesher leave` on these nodes, and drop from the session those that confirm it."""
        leave = partial(Host.run_ok, words=["wesher", "leave"], timeout_s=timeout_s)
        stopped = self.session.each("leaving the mesh", leave, names)
        self.fates |= dict.fromkeys(stopped, Fate.STOPPED)
        self.session.dismiss(stopped)

    def has_just_left(self, name: str) -> bool:
        """Return whether this command has made the node leave, so that it has said goodbye to the others."""
        return self.fates.get(name) in (Fate.STOPPED, Fate.SEEN_LEAVING)

    def describe(self, name: str) -> str:
        """Return what has become of wesher on a node's host, with whatever is left for the user to do."""
        login = self.inventory.logins.get(name)
        match self.fates.get(name, Fate.UNREACHED):
            case Fate.STOPPED:
                return "wesher is stopped there"
            case Fate.SEEN_LEAVING:
                return "wesher has left the mesh there, which ended your login, so the host was not checked afterwards"
            case Fate.GONE_ALREADY:
                return f"{self.inventory.logins[name].unit}.service was not in the mesh there any more"
            case Fate.UNREACHED:
                return f"if the machine still exists, {_describe_fix(login)}"
            case Fate.FAILED:
                return f"wesher could NOT be stopped, so {_describe_fix(login)}"

    def require_stopped(self) -> None:
        """Check that wesher is stopped on every host that has answered. Raises CommandError if it isn't."""
        failed = [name for name, fate in self.fates.items() if fate is Fate.FAILED]
        if failed:
            raise CommandError(f"wesher may still run on {abbreviate_list(failed)}; stop it there, as shown above")


def _list_departed(before: Running, after: Running) -> set[str]:
    """Return the members that have left in an orderly way between two states of the same observing node.

    In a mesh without owners, such a member disappears from the list. With owners, it stays there as left or absent.
    """
    were_live = {member.name.raw for member in before.members if member.is_live}
    remaining = {member.name.raw for member in after.members if member.state not in ("left", "absent")}
    return were_live - remaining


def _describe_fix(login: Login | None) -> str:
    """Return how to stop a node by hand."""
    if login and login.wrapper:  # it runs in containers
        return "stop its containers"
    if login and login.instance:  # it is a second mesh on its host, and the first may still need wesher
        return login.adapt_commands("run there: sudo wesher leave")
    return "run there: sudo wesher uninstall"


def have_mesh_forget(session: Session, nodes: Sequence[str], name: str) -> None:
    """Run `wesher forget NAME` on one of the `nodes` after another, until it works. That takes the place of a
    revocation in a mesh without owners. Raises CommandError if it never works."""
    forget = partial(Host.run_ok, words=["wesher", "forget", "--", name])
    for node in nodes:
        if session.each("forgetting", forget, [node]):
            return
    raise CommandError(f"no node has forgotten {Name(name)}")
