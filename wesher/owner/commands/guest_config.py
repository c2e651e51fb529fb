"""`guest config`: a guest's present configuration, for editing its device."""

from __future__ import annotations

from wesher.common.mesh_file.inventory import suggest
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.local.project import Project, list_logins, select_hubs, select_logins
from wesher.owner.survey.endpoints import verify_endpoints
from wesher.owner.views.guest_config import get_hub_key, make_app_settings


def show_config(project: Project, name: str, via: str) -> None:
    """Print the configuration of each of a guest's tunnels, or only of that to the hub `via`, without a private key.

    Raises CommandError unless each hub serves it as the file says, or ProblemFound if an endpoint is dead. One hub's
    error doesn't keep the other's configuration from being printed.
    """
    file = project.read_trusted()
    inventory = file.inventory
    entry = inventory.guests.get(name)
    if entry is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, inventory.guests)}")
    hubs = select_hubs(inventory, name, via)

    # A hub that has been revoked has no login.
    logins = {hub: login for hub, login in list_logins(inventory).items() if hub in hubs}
    errors = [f"the mesh file has no login for {hub}" for hub in hubs if hub not in logins]

    with project.open_session() as session:
        session.log_in(logins or select_logins(inventory, hubs))
        shown_hubs = []
        for hub, facts in session.survey(logins).items():
            if not any(guest.public_key == entry.get_tunnel(hub).public_key for guest in facts.guests):
                errors.append(f"{hub} does not serve {name}; see: wesher-owner plan")
                continue
            hub_key = get_hub_key(facts)
            if inventory.guest_nets[hub].key not in (None, hub_key):
                errors.append(f"{hub} does not have the guest-key that is in the file; see: wesher-owner plan")
                continue

            private_key = ""  # only the device has it
            lines = make_app_settings(file, name, hub, private_key, hub_key).format().splitlines()
            if len(hubs) > 1:
                lines = [f"# The tunnel to {hub}", *lines, ""]
            terminal.show_verbatim(*lines)
            shown_hubs.append(hub)

        are_reachable = verify_endpoints(session, inventory, shown_hubs)
        session.require(logins, "its key is unknown")
        if errors:
            raise CommandError(errors[0])
        if not are_reachable:
            raise ProblemFound
