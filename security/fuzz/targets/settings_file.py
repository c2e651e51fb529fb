"""Read a node's settings file with every option's parser, and change it as `wesher set` does. Promises:

- A mistake raises only BadSettingsFile, and settings that don't go together raise only ValueError.
- A change to a file without mistakes sets that variable, and no other.
- Access rules mean the same after they have been written and read again.
"""

from __future__ import annotations

from contextlib import suppress

from wesher.common.config.changes import apply_changes, check_settings
from wesher.common.config.options import describe_value, parse_access_rules
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.policy import Policy
from wesher.common.service.instance import BadSettingsFile, check_env_text, read_variables


def check(data: bytes) -> None:
    text = data.decode(errors="surrogateescape")
    try:
        check_env_text("settings", text)
    except BadSettingsFile:
        return

    variables = read_variables(text)
    with suppress(ValueError):
        check_settings(variables)

    changes = {"WESHER_ALLOW": "anna:22", "WESHER_MTU": "1380"}
    changed_text = apply_changes(text, changes)
    check_env_text("settings", changed_text)
    assert read_variables(changed_text) == variables | changes

    if variables.get("WESHER_ALLOW"):
        rules = parse_access_rules(variables["WESHER_ALLOW"])
        assert digest_policy(Policy.parse(describe_value(rules))) == digest_policy(Policy(rules))
