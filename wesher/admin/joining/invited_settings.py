"""Which of the settings in a token from `wesher-owner invite --name` a host takes.

They stand in for `wesher set --file`, with two differences. A token may come from a stranger, so it replaces nothing
that root has set by hand. And it may be old, so it never changes a node that has already joined.
"""

from __future__ import annotations

from collections.abc import Callable

from wesher.admin.joining.identity import make_set_command
from wesher.admin.joining.preflight import has_held_key
from wesher.admin.joining.service import InstalledService
from wesher.admin.joining.settings import refuse_risky_values
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import add_resets, check_changes, list_differences, list_marked
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.output.messages import CommandError, warn
from wesher.common.policy.policy import Policy


def select_invited_settings(
    service: InstalledService, invitation: Invitation, note: Callable[[str], None]
) -> dict[str, str]:
    """Return the variables to set, and `note` them. An empty one resets what came from an earlier mesh file.

    Raises CommandError if they are too risky to take from a token, and ValueError if no node can run with them.
    """
    present = service.unit.options
    invited = Settings().with_values(dict(invitation.settings))

    if has_held_key(service.load_state(), invitation.cluster_key):
        for option, _, _ in list_differences(present, invited):
            warn(f"this node has joined already, so it keeps its own {option.name}; see: wesher-owner plan")
        return {}

    from_earlier_file = list_marked(service.read_settings())
    by_hand = {variable: text for variable, text in present.items() if text and variable not in from_earlier_file}
    for option, old, _ in list_differences(by_hand, invited):
        if old:
            warn(f"this host keeps its own {option.name}={old}, which differs from the token's")
    wanted = add_resets(invited, from_earlier_file)
    variables = {variable: text for variable, text in wanted.items() if variable not in by_hand}

    if Policy.of(present | variables).turns_filtering_off(Policy.of(present)):
        raise CommandError(
            "the token would turn off this host's access rules, so nothing was changed; ask for a token with rules, or "
            f"run `{make_set_command(service)} allow=` to accept all connections"
        )
    changes = list_differences(present, variables)
    refuse_risky_values(service.settings_file, {change.option.env_var: change.new for change in changes})
    mesh = {"owner": describe_value(invitation.owners), "overlay-net": invitation.overlay_net}
    check_changes(present.with_values(mesh), variables)

    for change in changes:
        note(f"the token sets {change.option.name}: {change.describe(change.new)}")
    return variables
