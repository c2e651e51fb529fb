"""`guest config`: a guest's present configuration, for editing its device."""

from __future__ import annotations

from wesher.common.mesh_file.inventory import suggest
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.local.project import Project, select_logins
from wesher.owner.remote.session import read_facts
from wesher.owner.survey.endpoints import verify_endpoints
from wesher.owner.views.guest_config import get_hub_key, make_app_settings


def show_config(project: Project, name: str) -> None:
    """Print a guest's configuration, without a private key.

    Raises CommandError unless its hub serves it as the file says, or ProblemFound if its endpoint is dead.
    """
    file = project.read_trusted()
    inventory = file.inventory
    entry = inventory.guests.get(name)
    if entry is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, inventory.guests)}")
    hub = entry.via

    with project.open_session() as session:
        session.log_in(select_logins(inventory, [hub]))
        facts = session.one("reading its state", read_facts, hub, "its key is unknown")

        if not any(guest.public_key == entry.public_key for guest in facts.guests):
            raise CommandError(f"{hub} does not serve {name}; see: wesher-owner plan")
        hub_key = get_hub_key(facts)
        if inventory.guest_nets[hub].key not in (None, hub_key):
            raise CommandError(f"{hub} does not have the guest-key that is in the file; see: wesher-owner plan")

        private_key = ""  # only the device has it
        terminal.show_verbatim(*make_app_settings(file, name, private_key, hub_key).format().splitlines())
        if not verify_endpoints(session, inventory, [hub]):
            raise ProblemFound
