"""`rename` and `address`, which change a node's identity."""

from __future__ import annotations

from privhelper.bounds import Address
from wesher.common.mesh_file.inventory import Login, check_node_name, suggest
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import (
    Identity,
)
from wesher.owner import terminal
from wesher.owner.local.editor import Edit, Editor
from wesher.owner.local.project import Project, parse_hosts
from wesher.owner.rollout.identity import IdentityChange
from wesher.owner.rollout.identity_trial import await_identity, is_through_mesh
from wesher.owner.rollout.signing import check_is_owner


def change_identity(project: Project, word: str, new_name: str | None, address: Address | None, *, yes: bool) -> None:
    """Change a node's name or address, first in the mesh and then in the file. Raises CommandError if the change is
    refused or undone.

    `word` is the node as the user has typed it: its name, or NAME=DESTINATION to give it another login. `new_name` and
    `address` are None unless the user has asked for a new one.
    """
    inventory = project.read_trusted().inventory
    name, login = parse_hosts(inventory, [word]).popitem()
    if name not in inventory.nodes:
        raise CommandError(f"the mesh file has no node {name}{suggest(name, inventory.nodes) or '; add it first'}")

    try:
        new_name = check_node_name(new_name or name)
    except ValueError as error:
        raise CommandError(str(error)) from None
    if inventory.find_node(new_name) not in (None, name):
        raise CommandError(f"the mesh file already has a node {new_name}; choose another name, or remove that node")

    # Try the edit in memory, so that we stop before changing the node if the file can't take it.
    project.read_trusted(edit=_make_identity_edit(name, new_name, address, login))
    if inventory.owners:
        check_is_owner(project.key, inventory)

    with project.open_session() as session:
        session.log_in({name: login})
        host = session.hosts[name]
        before = session.one("reading its state", await_identity, name, "nothing was changed")
        node_has_owner = bool(before.public_key)  # a node without an owner reports no key here
        if node_has_owner and not inventory.owners:
            raise CommandError(f"{name} has an owner, but the mesh file has none; first run: wesher-owner init")

        change = IdentityChange(project, session, inventory, host, before, new_name, address)
        # `run_signed` also sets `change.address` to the address in the new certificate, even if the user gave none.
        after = change.run_signed(yes=yes) if inventory.owners else change.run_unsigned()
        new_login = _choose_new_login(change, after)
        # We record by ssh destination which hosts share a sudo password, so update that record too.
        session.passwords.follow(login.destination, new_login.destination)

    project.edit(_make_identity_edit(name, new_name, change.address, new_login))
    if change.address:  # the user has typed it, or it is in the new certificate
        terminal.show(f"{new_name} is at {change.address}, which the file now fixes.")
    else:
        terminal.show(f"{new_name} is at {after.address}.")
    if new_login != login:
        terminal.show(f"Its login has changed, so let ssh record the host key: ssh {new_login.destination} true")
    if new_name != name:
        project.point_out_mentions(name)
        if inventory.list_guests_of(name):
            terminal.warn("its guests reach no other node until you run: wesher-owner apply")
        terminal.show("Its settings go by its name, so check them with: wesher-owner plan")


def _choose_new_login(change: IdentityChange, after: Identity) -> Login:
    """Return the login to use after the change. If ssh finds the node by a name or an address that the change has
    replaced, tell the user, and put the new one into the login.

    `after` is the identity that the node reports now. A node must not choose where we log in, so `after` only tells us
    whether its address has changed. The new address comes from `change`, where the user has typed or signed it.
    """
    host = change.host
    login = host.login
    if not is_through_mesh(host, change.before):  # a login from outside doesn't depend on the node's identity
        return login

    old_hostname = host.configuration.get("hostname", "")  # where ssh really connects, by the user's configuration
    first_label, dot, domain = old_hostname.partition(".")
    if old_hostname == str(change.before.address) and after.address != change.before.address:
        new_hostname = str(change.address or old_hostname)  # keep the old address if we can't trust a new one
    elif first_label.lower() == host.name.lower() and change.new_name != host.name:
        new_hostname = change.new_name + dot + domain
    else:
        return login
    terminal.say(f"ssh no longer finds it as {old_hostname}. If your ssh configuration mentions that, change it.")

    # If the login is an alias from ssh's configuration, it stays the same, and the user has to update the alias.
    is_alias = login.host.lower() != old_hostname.lower()
    if is_alias:
        return login
    before_host, _, after_host = login.destination.rpartition(login.host)
    return login._replace(destination=f"{before_host}{new_hostname}{after_host}")


def _make_identity_edit(name: str, new_name: str, address: Address | None, login: Login) -> Edit:
    """Return the edit that gives a node's section its new login, address and name."""

    def edit(editor: Editor) -> None:
        editor.set_value(name, "ssh", login.destination)
        if address is not None:
            editor.set_value(name, "address", str(address))
        if new_name != name:
            editor.rename(name, new_name)

    return edit
