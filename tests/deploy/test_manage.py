"""The guide to running the mesh, word for word, from a laptop outside it."""

from __future__ import annotations

import re

import pytest

from tests.deploy.mesh import status
from tests.deploy.quick_start import join
from tests.deploy.releases import LATER, RUN
from tests.deploy.test_owner import ANSWERS, MakeSite, make_site  # noqa: F401 - a fixture
from tests.lab import pages

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

YES = {**ANSWERS, r"Apply this .*\[y/N\] ": "y"}


def test_one_command_each_sets_audits_approves_renames_and_upgrades(make_site: MakeSite) -> None:  # noqa: F811
    site = make_site(("db1", "web1", "web3"), [])
    db1, web1, web3 = site.servers.values()
    site.start_mesh("db1", "web1")
    site.follow("wesher-owner init db1 web1")

    (text,) = pages.MANAGE.list_blocks("toml")
    site.laptop.write("/root/mesh.toml", text)
    check = pages.MANAGE.find("wesher-owner apply --check")
    drift = site.type(check)
    assert (drift.status, "22/tcp" in drift.screen) == (4, False)
    applied = site.type(pages.MANAGE.find("wesher-owner apply mesh"), YES)
    assert (applied.status, len(applied.asked), site.type(check).status) == (0, 1, 0)
    assert ("web*:5432" in db1.run_ok("wesher", "set"), "5432" in web1.run_ok("wesher", "set")) == (True, False)
    assert re.search(r"5432 +web\*: web1\n", site.follow(pages.MANAGE.find("wesher-owner access")).screen)

    printed = join(web3, db1.run_ok("wesher", "invite").strip())
    (fingerprint,) = set(re.findall(r"(?:[0-9a-f]{4}-){5}[0-9a-f]{4}", printed.out + printed.err))
    *command, _ = pages.MANAGE.find("wesher-owner db1 approve").split()
    site.follow(" ".join((*command, fingerprint)))
    site.await_mesh("db1", "web1", "web3")

    site.follow(pages.MANAGE.find("wesher-owner rename"))
    assert db1.run_ok("getent", "hosts", "shop1").split()[0] == "10.70.0.5"
    assert re.search(r"5432 +web\*: web3\n", site.follow("wesher-owner access db1").screen)

    site.laptop.run_ok("cp", RUN.locate(LATER), "/root")
    site.follow(pages.MANAGE.find("wesher-owner upgrade"))
    assert [str(status(one)["version"]).startswith(LATER) for one in (db1, web1, web3)] == [True, True, False]
    address = web1.run_ok("runuser", "-u", "nobody", "--", *pages.MANAGE.find("wesher ip").split())
    assert address.strip() == status(db1)["node"]["overlay_addr"]
