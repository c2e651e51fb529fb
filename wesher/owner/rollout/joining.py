"""The steps on one host that is joining the mesh: it gets its settings, joins, and is checked before its approval."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from privhelper.bounds import Address
from wesher.common.admission.token import Invitation, encode_token
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Done, Enrol, Facts, GetFacts, Join, Refusal, Running
from wesher.common.wording.faults import Fault
from wesher.owner import terminal
from wesher.owner.remote.session import check_name, read_running, require_running, retry
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError, InContainer, Refused
from wesher.owner.rollout.signing import require_net
from wesher.owner.survey.hosts import START_TIMEOUT_S, await_start
from wesher.warden.addressing import is_derived


@dataclass(frozen=True, slots=True)
class Joining:
    """What the new hosts are set up with. The methods act on one host, and raise HostError.

    addresses   the overlay address of each new host
    may_open    the hosts that may join without access rules
    at          the value of --at, which is the public address or name at which the new hosts can reach a node
    """

    file: MeshFile
    addresses: Mapping[str, Address]
    may_open: Collection[str]
    at: str

    def start_mesh(self, host: Host) -> Running:
        """Give the first host its settings, start wesher there, and return its state."""
        facts = host.ask(GetFacts(), Facts)
        self._send_settings(host, facts)
        if facts.running is None:
            host.run_ok(["systemctl", "enable", "--now", host.login.unit])
        return retry(START_TIMEOUT_S, lambda: read_running(host))

    def join(self, host: Host, invitation: Invitation) -> None:
        """Give a host its settings, and have it join the mesh. Raises HostError if that fails."""
        facts = host.ask(GetFacts(), Facts)

        # A container joins by itself when it is started with a token, so it only needs its settings.
        if facts.is_container:
            has_joined = facts.running is not None and bool(facts.running.owners)
            if not has_joined:
                raise InContainer(
                    "it runs in containers; start them with a token from `wesher-owner invite`, as described in "
                    "docs/guides/containers.md#add-a-node in wesher's source, and run this command again"
                )
            self._send_settings(host, facts)
            return

        # A host that is certainly in no mesh gets its settings first, and then joins. That is so if it has no state
        # from any mesh (`is_member`), or if its agent runs with neither owners nor other members.
        node = facts.running
        runs_alone = node is not None and not node.owners and not node.members
        if not facts.is_member or runs_alone:
            self._send_settings(host, facts)
            self._send_token(host, invitation)
            return

        # Any other host joins first. If it is in another mesh, it refuses before a setting has changed.
        facts_after_join = self._send_token(host, invitation)
        if require_running(facts_after_join).is_approved:
            # It is a node of our mesh already. Fail if it has another name, because `_send_settings` would rename it.
            check_name(host, facts_after_join)
        self._send_settings(host, facts_after_join)

    def _send_token(self, host: Host, invitation: Invitation) -> Facts:
        """Have a host join with a token, and return its new facts. Raises HostError unless wesher then runs."""
        settings = self.file.select(host.name)
        if settings.has("hosts-suffix"):
            invitation = replace(invitation, hosts_suffix=settings.get_explicit("hosts-suffix"))

        how_to_start: Sequence[str] = ()  # a host without systemd answers with how to start wesher by hand
        try:
            how_to_start = host.ask(Join(token=encode_token(invitation)), Done, CHANGE_TIMEOUT_S).warnings
        except Refused as error:
            # A node whose earlier token was revoked reports that as a failure. It is harmless here, because such a node
            # only lacks an approval, and we are about to sign one.
            lacks_only_approval = error.refusal.is_about(Fault.TOKEN_REVOKED_HERE)
            if not lacks_only_approval:
                raise HostError(*self._explain_refusal(error.refusal)) from None

        facts = host.ask(GetFacts(), Facts)
        if facts.running is None:
            raise HostError(*how_to_start, "once wesher runs, repeat this command")
        return facts

    def _explain_refusal(self, refusal: Refusal) -> list[str]:
        """Return the lines of the error for a failed join: the details, the cause and a fix.

        If the host can't reach any node, its own fix is to get a new token. Our user never sees the token, so we give a
        fix in terms of --at instead. Any other refusal keeps its `text`, which has both the cause and the fix.
        """
        if refusal.is_about(Fault.NO_CONTACT_ANSWERS, Fault.NO_PRIVATE_CONTACT_ANSWERS):
            opening = "if the node has another, public address, pass it to --at; otherwise"
            if self.at:
                opening = "if --at is right,"
            fix = (
                f"{opening} check the firewalls at both ends. To see which ports to open, run this on that node: "
                "sudo wesher check"
            )
        elif refusal.is_about(Fault.NO_ROUTE_TO_CONTACTS):
            fix = "pass --at with an address of a node that this host has a route to"
        else:
            return [*refusal.details, refusal.text]
        return [*refusal.details, refusal.cause, fix]

    def _send_settings(self, host: Host, facts: Facts) -> None:
        """Send a host its settings from the file, and its identity: its owners, overlay net, address and name."""
        name = host.name
        net = require_net(self.file.inventory)
        address = self.addresses[name]

        # The address is left empty if it is the one that the node derives from its name anyway.
        identity = {
            "WESHER_OWNER": describe_value(self.file.inventory.owner_keys),
            "WESHER_OVERLAY_NET": str(net),
            "WESHER_ADDRESS": "" if is_derived(net, name.encode(), address) else str(address),
        }
        admits_any_unapproved_node = facts.saved_settings.get_explicit("unsigned") == "all"
        if admits_any_unapproved_node:
            identity["WESHER_UNSIGNED"] = ""
        if facts.name.raw != name:
            identity["WESHER_NODE_NAME"] = name

        request = Enrol(
            values=tuple(self.file.select(name).items()),
            identity=tuple(identity.items()),
            may_open=name in self.may_open,
        )
        answer = host.ask(request, Done, CHANGE_TIMEOUT_S)
        terminal.quote(name, answer.warnings)

    def check(self, host: Host) -> Facts:
        """Return a node's facts. Raises HostError unless the node is ready to be approved.

        It must run with the file's name and overlay net, with at least one of the file's owners and no other, and
        without `unsigned=all`. If it is a new host, it must also run with any access rules that the file gives it.
        """
        inventory = self.file.inventory
        facts = check_name(host, await_start(host))
        node = require_running(facts)

        owners = describe_value(inventory.owner_keys)
        are_owners_configured = facts.saved_settings.get_explicit("owner") == owners
        # The owners are saved but not in force if wesher was started by hand, because nothing restarts it then.
        if are_owners_configured and not node.owners:
            raise HostError("it does not run with its new settings yet; restart wesher there, and repeat this command")

        has_our_owners = bool(node.owners) and set(node.owners).issubset(inventory.owner_keys)
        has_keys = node.public_key is not None and node.gossip_key is not None  # an approval lists both
        can_be_approved = has_our_owners and has_keys
        if not can_be_approved:
            raise HostError(
                f"its owners are not those in the file; run this there: sudo wesher set --force owner={owners}"
            )

        if node.net != inventory.net:
            raise HostError(f"its overlay net is {node.net}, and the file's is {inventory.net}")
        if node.unsigned == "all":
            raise HostError("it admits anyone with the cluster key; run this there: sudo wesher set --force unsigned=")

        policy = self.file.select_policy(host.name)
        is_new = host.name in self.addresses
        if is_new and policy.is_filtering and policy.rules != Policy.parse(node.allow).rules:
            raise HostError("it does not run with its access rules yet; restart wesher there, and repeat this command")
        return facts
