"""Load the gateway's nftables table (rules.py), so that every packet is judged by either the old rules or the new ones.

One transaction can't do that. The kernel fills a new set of networks or ranges only after it has activated the rules
that use it (`nft_set_commit_update` in net/netfilter/nf_tables_api.c), and meanwhile the set seems empty. So it takes
two:

1. Add the new *generation* of chains and sets next to the old one, with a random suffix on their names. No packet
   passes them yet.
2. Point each base chain, such as `arriving`, at its new rules, and delete everything else.

If the process is killed in between, the old rules stay in force, and the next load removes what is left.
"""

from __future__ import annotations

import os
import re
from collections.abc import Set
from contextlib import suppress
from typing import Final, NamedTuple

from privhelper.access import commit
from privhelper.netlink import Change
from wesher.common.host import nftables as nft
from wesher.common.host.programs import run_program
from wesher.common.output import messages
from wesher.common.output.messages import UserError
from wesher.gateway.rules import TABLE, Table, build_table_removal, get_family

_ATTEMPTS: Final = 3  # a firewall reload between the two transactions makes the second one fail


class _LoadedTable(NamedTuple):
    """A table that has been loaded, and how nft listed the result."""

    table: Table
    listing: str


class Tables:
    """Loads wesher's tables, and can restore them. Methods raise UserError if nft fails or the kernel refuses."""

    def __init__(self) -> None:
        self._loaded: dict[int, _LoadedTable] = {}  # by IP version

    def load(self, version: int, table: Table) -> None:
        """Load the `table`, unless it is the same as last time."""
        if version not in self._loaded or table != self._loaded[version].table:
            self._replace(version, table)

    def remove(self, version: int) -> None:
        run_nft("-f", "-", commands=build_table_removal(version))
        self._loaded.pop(version, None)

    def restore(self) -> None:
        """Load each table again that has been tampered with, and warn about it."""
        for version, loaded in self._loaded.items():
            if not loaded.listing or loaded.listing != _list_table(version):
                messages.warn(f"another program has changed table {get_family(version)} {TABLE}; restoring it")
                self._replace(version, loaded.table)

    def _replace(self, version: int, table: Table) -> None:
        for _ in range(_ATTEMPTS):
            try:
                _replace_rules(version, table)
            except OSError as error:
                reason = error.strerror
            else:
                self._loaded[version] = _LoadedTable(table, _list_table(version))
                return
        raise UserError(f"the kernel refuses the forwarding rules: {reason}")


def _replace_rules(version: int, table: Table) -> None:
    """Carry out both transactions. Raises UserError if nft fails, and OSError if the kernel refuses."""
    family = nft.Family.IP if version == 4 else nft.Family.IP6
    suffix = f"_{os.urandom(4).hex()}"
    run_nft("-f", "-", commands=table.format(suffix))

    # A chain or set that is written inside a rule has a name such as `__set0`, and goes with its rule.
    chains = {chain.name: chain for chain in nft.read_chains(TABLE, family) if not chain.name.startswith("__")}
    sets = {name for name in nft.read_set_names(TABLE, family) if not name.startswith("__")}
    new_chains = {name for name in chains if name.endswith(suffix)}
    new_sets = {name for name in sets if name.endswith(suffix)}

    switch = []
    kept_chains = set()
    for name, hook in table.hooks.items():
        wanted = nft.Chain(name, (), nft.Hook[hook.name.upper()], hook.priority, hook.type)
        # Keep a base chain if possible. A packet could pass its successor before the commit, and itself after it.
        if name in chains and chains[name]._replace(rules=()) == wanted:
            kept_chains.add(name)
        switch.append(nft.add_chain(TABLE, name, wanted.hook, wanted.priority, wanted.type))
        switch.append(nft.add_rule(TABLE, name, nft.go_to(name + suffix)))

    with nft.open_netfilter() as netfilter:
        try:
            removal = _list_removal(chains.keys() - new_chains, sets - new_sets, only_emptied=kept_chains)
            commit(netfilter, nft.move_to_family(family, [*removal, *switch]))
        except OSError:
            with suppress(OSError):  # or each attempt would leave another generation behind
                commit(netfilter, nft.move_to_family(family, _list_removal(new_chains, new_sets)))
            raise


def _list_removal(chains: Set[str], sets: Set[str], only_emptied: Set[str] = frozenset()) -> list[Change]:
    """Return the changes that delete these chains and sets, which may refer to each other. The chains in
    `only_emptied` just lose their rules."""
    return [
        *(nft.flush_chain(TABLE, name) for name in chains),
        *(nft.delete_set(TABLE, name) for name in sets),
        *(nft.delete_chain(TABLE, name) for name in chains - only_emptied),
    ]


def list_active_chains() -> str:
    """Return nft's listing of the base chains, and of the chains that they go to. That leaves out a generation that was
    never switched to. Raises UserError if nft fails."""
    ruleset = run_nft("--terse", "list", "ruleset")
    targets = set(re.findall(r"goto (\w+)", ruleset))
    chains = re.findall(r"^\tchain (\w+) {(.*?)^\t}", ruleset, re.MULTILINE | re.DOTALL)
    return "".join(rules for name, rules in chains if " hook " in rules or name in targets)


def _list_table(version: int) -> str:
    """Return nft's listing of wesher's table, or "" if it is gone."""
    try:
        return run_nft("list", "table", get_family(version), TABLE)
    except UserError:
        return ""


def run_nft(*arguments: str, commands: str = "") -> str:
    """Run nft(8), and return its output. With the arguments `-f -`, it applies `commands` atomically. Raises
    UserError if nft is missing or fails."""
    try:
        done = run_program("nft", *arguments, given=commands)
    except FileNotFoundError:
        raise UserError("nft is not installed, but forwarding needs it; install the nftables package") from None
    if done.returncode != 0:
        errors = done.stderr.splitlines()
        reason = errors[0] if errors else f"exit status {done.returncode}"
        raise UserError(f"nft cannot load the forwarding rules: {reason}")
    return done.stdout
