"""Have systemd-resolved ask a subnet's resolvers for the domains in --split-dns.

The domains and resolvers become properties of the mesh's interface. systemd-resolved then sends their queries through
that interface or nowhere, and no others there. It remembers them across its own restarts, and forgets them along with
the interface. The helper can't reach D-Bus, so the agent's unit sets them, as root (domain_handover.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress

from privhelper.rules import covers
from wesher.common.config.names import SplitDomain
from wesher.common.config.settings import Settings
from wesher.common.host.programs import run_program
from wesher.common.output.messages import UserError
from wesher.common.service.running_helper import ConfiguredSettings, find_helper_service
from wesher.common.wording.faults import Diagnosis, Fault


def has_resolved() -> bool:
    """Return whether systemd-resolved is running. resolvectl would start it, and so can't tell."""
    with suppress(OSError):
        return run_program("systemctl", "is-active", "--quiet", "systemd-resolved.service").returncode == 0
    return False


def select_tunnelled(settings: Settings) -> list[SplitDomain]:
    """Return the domains with those of their resolvers that this host reaches through a tunnel, if there are any.

    A host that is inside the resolvers' subnet is left to the DNS servers that its own network gives it.
    """
    accepted = settings.list_subnets("accept-routes")
    direct = settings.direct_subnets

    domains = []
    for domain, resolvers in settings.split_dns:
        tunnelled = tuple(address for address in resolvers if covers(accepted, address) and not covers(direct, address))
        if tunnelled:
            domains.append(SplitDomain(domain, tunnelled))
    return domains


def assign_domains(interface: str, domains: Sequence[SplitDomain]) -> None:
    """Have the queries for these `domains` sent through the interface. Raises UserError if systemd-resolved refuses."""
    # The domains come first, because an interface with servers but no domains would get all queries.
    _run_resolvectl("domain", interface, *(f"~{split.domain}" for split in domains))
    _run_resolvectl("dns", interface, *map(str, domains[0].resolvers))  # all domains have the same


def revert_domains(interface: str) -> None:
    """Take the domains and their resolvers from the interface. Raises UserError if systemd-resolved refuses."""
    _run_resolvectl("revert", interface)


def find_missing_split_dns(interface: str) -> Iterator[Diagnosis]:
    """Yield a fault if systemd-resolved lacks a domain or a resolver that the running helper's settings have."""
    published = ConfiguredSettings(interface)
    settings = published.recall_all().with_values({"routes": published.recall("own-subnets") or ""})
    domains = select_tunnelled(settings)
    service = find_helper_service(interface)
    if not domains or not service or not has_resolved():
        return

    words = []
    with suppress(UserError):
        words = f"{_run_resolvectl('domain', interface)} {_run_resolvectl('dns', interface)}".split()
    for domain, resolvers in domains:
        if not {f"~{domain}", *map(str, resolvers)}.issubset(words):
            yield Fault.DOMAIN_NOT_SPLIT(name=domain, unit=service)


def _run_resolvectl(*arguments: str) -> str:
    """Return the output of resolvectl. Raises UserError if it fails."""
    try:
        result = run_program("resolvectl", "--", *arguments)
    except OSError as error:
        raise UserError(f"cannot run resolvectl: {error.strerror}") from None
    if result.returncode != 0:
        raise UserError(f"systemd-resolved refuses the setting split-dns: {result.stderr.strip()}")
    return result.stdout
