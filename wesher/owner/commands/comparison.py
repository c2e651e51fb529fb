"""`plan --against`: what a pull request would change. It only reads two mesh files and runs nothing, so it is safe even
if both are hostile."""

from __future__ import annotations

from dataclasses import replace

from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.changes.comparison import compare_nodes, list_deleted_assertions, list_idle_assertions, list_refusals
from wesher.owner.fleet.guest_routes import describe_missing_routes
from wesher.owner.fleet.names import describe_idle_names
from wesher.owner.local.project import Project
from wesher.owner.local.trust import list_regrouped, list_untrusted
from wesher.owner.views import comparison as view
from wesher.owner.views.effects import EffectWording, describe_effects, describe_settings


def compare_files(project: Project, old_path: str, *, as_json: bool) -> None:
    """Show how the project's mesh file differs from the one at `old_path`.

    Raises ProblemFound if they differ. Raises CommandError if they can't be compared, or a node would refuse the file.
    """
    new = project.read()
    old = replace(project, path=old_path).read(check_assertions=False)  # the new file may fix a failing assertion
    # Refuse a new file with an assertion that matches no node, or with settings that a node would reject.
    if mistake := next(list_idle_assertions(new), None):
        raise CommandError(mistake)
    if refusal := next(list_refusals(new), None):
        raise CommandError(f"{project.path}: {refusal}")

    # Warn of sections and names that match nothing. As no node is asked, we know no names beyond those in the file.
    likely_mistakes = [*new.list_doubts(names=()), *describe_missing_routes(new), *describe_idle_names(new, names=())]
    for warning in dict.fromkeys(likely_mistakes):
        terminal.warn(warning)

    # `node_changes` has the changes to each node's settings. Other edits become rows in `differences`.
    names = list(new.inventory.nodes)
    node_changes = compare_nodes(old, new)
    differences = [*view.compare_resets(old, new), *view.compare_guest_routes(old, new), *view.compare_public(old, new)]
    # Changed logins, owners, guests and groups go lower in the table, as details such as a guest's key matter less.
    for row in (*list_untrusted(old.inventory, new.inventory), *list_regrouped(old.inventory, new.inventory)):
        differences.append(view.Difference(*row))
    differences += view.compare_addresses(old, new)

    deleted_assertions = []
    for nodes, kind, access in dict.fromkeys(list_deleted_assertions(old, new)):
        deleted_assertions.append((nodes, f"{kind}: {access.target} from {', '.join(access.names)}"))

    if as_json:
        wording = EffectWording(new, names)
        result = {
            "nodes": [{"name": name, **wording.to_json(name, change)} for name, change in node_changes.items()],
            "inventory": [difference._asdict() for difference in differences],
            "deleted_assertions": [{"nodes": nodes, "text": text} for nodes, text in deleted_assertions],
        }
        terminal.show_json(result)
    else:
        paragraphs = terminal.join_paragraphs(
            describe_effects(node_changes, new, names),
            [terminal.Table(("NODES", "DELETED ASSERTION"), deleted_assertions)],
            [terminal.Table(("WHAT", "NOW", "NEW"), differences)],
            describe_settings(node_changes, new.inventory),
        )
        terminal.show(*paragraphs)

    if differences or node_changes or deleted_assertions:
        raise ProblemFound
    terminal.say(f"{project.path} is valid, its assertions hold, and it changes nothing from {old_path}.")
