"""The guides to owners and to running the mesh, word for word: two administrators and a CI job, on a laptop outside the
mesh, who share nothing but the mesh file."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.deploy.machine import Machine
from tests.deploy.mesh import status
from tests.deploy.quick_start import join, pings
from tests.deploy.releases import LATER, RUN
from tests.deploy.test_owner import ANSWERS, MakeSite, Site, make_site  # noqa: F401 - a fixture
from tests.deploy.workflow import list_commands
from tests.lab import pages, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(2400)]

BOB = "export WESHER_OWNER_KEY=~/bob/owner\n"

LISTEN = "import socket, time; s = socket.create_server(('', 5432)), socket.create_server(('', 6000)); time.sleep(9999)"
KNOCK = """
import socket, sys, time
while True:
    try:
        socket.create_connection((sys.argv[1], 6000), 0.1).close()
        print("open", flush=True)
    except OSError:
        print("closed", flush=True)
    time.sleep(0.05)
"""


def run_in_ci(site: Site, commands: str) -> int:
    """The job has no terminal and no owner key."""
    done = site.laptop.run(
        "setsid", "--wait", "sh", "-ec", f"cd; export WESHER_OWNER_KEY=~/ci/none\n{commands}", seconds=600
    )
    print(done.out, done.err)
    return done.status


def append(site: Site, text: str) -> None:
    site.laptop.run_ok("tee", "-a", "/root/mesh.toml", stdin=f"\n{text}\n")


def connects(source: Machine, target: str, port: int) -> bool:
    program = f"import socket; socket.create_connection(({target!r}, {port}), 2)"
    return source.run("/opt/wesher/current/bin/python", "-c", program).status == 0


def paste_fix(machine: Machine, screen: str) -> None:
    machine.run_ok("sh", "-ec", re.findall(r"sudo (wesher set .*)", screen)[0])


@contextmanager
def never_answering(source: Machine, address: str) -> Iterator[None]:
    """Keep knocking on the forbidden port 6000."""
    python = "/opt/wesher/current/bin/python"
    source.run_ok("systemd-run", "--unit=knock", "-pStandardOutput=truncate:/run/knock", python, "-c", KNOCK, address)
    yield
    source.run_ok("systemctl", "stop", "knock")
    assert {*source.run_ok("cat", "/run/knock").split()} == {"closed"}


def runs_later_release(machine: Machine) -> bool:
    return str(status(machine)["version"]).startswith(LATER)


def test_a_team_runs_the_mesh_from_one_file(make_site: MakeSite) -> None:  # noqa: F811
    site = make_site([], ("db1", "web1", "laptop1"))
    db1, web1, laptop1 = site.servers.values()
    site.follow(pages.OWNER.find("wesher-owner init").replace("db2 ", "").replace(" web2", "") + "ls ~/.ssh/wesher.d")
    site.await_mesh("db1", "web1")
    (net,) = re.findall(r'overlay-net = "(10\.\d+)\.0\.0/16"', site.laptop.run_ok("cat", "/root/mesh.toml"))
    db1.run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)

    append(site, *pages.MANAGE.list_blocks("toml"))
    planned = site.type(pages.MANAGE.find("wesher-owner plan"))
    assert (planned.status, "port 5432 from web* (web1)" in planned.screen) == (4, True)
    assert (run_in_ci(site, "wesher-owner apply --yes"), connects(web1, "db1", 6000)) == (1, True)
    secrets = "SSH_KEY=$(cat .ssh/id_ed25519) SSH_CONFIG=$(cat .ssh/config) KNOWN_HOSTS=$(cat .ssh/known_hosts)"
    secrets += "; rm .ssh/id_ed25519 .ssh/config .ssh/known_hosts"
    assert run_in_ci(site, f"{secrets}\n{list_commands('apply')[-1]}wesher-owner plan") == 0
    assert connects(web1, "db1", 5432)
    assert not connects(web1, "db1", 6000)
    assert "5432" not in web1.run_ok("cat", "/etc/default/wesher")
    assert site.follow(pages.MANAGE.find("wesher-owner apply\n")).asked == []
    assert re.search(r"5432 +web\* +web1\n", site.follow(pages.MANAGE.find("wesher-owner access")).screen)
    assert site.follow(pages.MANAGE.find("wesher-owner status")).screen.count(" matches\n") == 2
    site.follow(pages.MANAGE.find("wesher-owner run"))
    site.follow(pages.MANAGE.find("wesher-owner report") + "grep -q 5432 mesh.html")

    with never_answering(web1, status(db1)["node"]["overlay_addr"]):
        site.follow("cp mesh.toml good.toml; sed -i '/^allow/d; /^must-allow/d' mesh.toml")
        assert run_in_ci(site, "wesher-owner apply --yes --open db1 --open web1") == 1, "must-deny"
        site.follow("sed -i /^must-/d mesh.toml")
        assert run_in_ci(site, "wesher-owner apply --yes") == 1
        assert db1.run("wesher", "set", "--file=-", stdin=site.laptop.run_ok("cat", "/root/mesh.toml")).status == 1
        site.follow("mv good.toml mesh.toml")

    web1.run_ok("systemd-run", "--unit=pool", "bash", "-c", "exec 3<>/dev/tcp/db1/5432; sleep 999")
    site.follow("cp mesh.toml good.toml; sed -i 's/^allow = ..web.*/allow = []/; /^must-allow/d' mesh.toml")
    assert run_in_ci(site, "wesher-owner plan 2>&1 | grep -q 'cut off open connections: web1 to port 5432'") == 0
    assert run_in_ci(site, "wesher-owner apply --yes") == 0
    assert not connects(web1, "db1", 5432)
    web1.run_ok("systemctl", "stop", "pool")
    site.follow("mv good.toml mesh.toml; wesher-owner apply")

    (key,) = re.findall(r"AAAA\S+", site.follow(BOB + pages.OWNER.find("wesher-owner owners keygen")).screen)
    site.follow(pages.OWNER.find("wesher-owner owners add").replace("AAAA...", key))
    site.follow(BOB + pages.OWNER.find("wesher-owner trust"))

    assert RUN.install(laptop1).status == 0
    append(site, "[laptop1]\nallow = []")
    laptop1.run_ok("wesher", "set", "--file=-", stdin=site.laptop.run_ok("cat", "/root/mesh.toml"))
    (token,) = re.findall(r"wesher1_\S+", site.follow(BOB + pages.OWNER.find("wesher-owner invite")).screen)
    (fingerprint,) = set(re.findall(r"(?:[0-9a-f]{4}-){5}[0-9a-f]{4}", join(laptop1, token).out))
    *command, _ = pages.OWNER.find("wesher-owner approve").split()
    site.follow(BOB + " ".join((*command, fingerprint)))
    site.await_mesh("db1", "web1", "laptop1")

    renamed = site.follow(BOB + pages.MANAGE.find("wesher-owner rename").replace("10.70", net))
    assert "shop1 loses port 5432 on db1" in renamed.screen
    assert db1.run_ok("getent", "hosts", "shop1").split()[0] == f"{net}.0.5"

    site.follow(f"mkdir Downloads; cp {RUN.locate(LATER)} Downloads; wesher-owner trust")
    site.follow(pages.MANAGE.find("wesher-owner upgrade"))
    assert [runs_later_release(machine) for machine in (db1, web1, laptop1)] == [True, True, False]

    assert site.type(f"{pages.OWNER.find('wesher-owner owners remove').strip()} --yes").status == 1, "laptop1"
    site.follow(*re.findall(r"wesher-owner approve .*", laptop1.run_ok("wesher", "status")))
    paste_fix(laptop1, site.follow(pages.OWNER.find("wesher-owner owners remove")).screen)
    until(lambda: " matching\n" in site.follow("wesher-owner access laptop1").screen, 30, "the laptop is back")
    assert pings(db1, "shop1")
    assert pings(db1, "laptop1")
    refused = site.type(BOB + "wesher-owner revoke shop1")
    assert (refused.status, refused.asked) == (1, [])

    site.follow("wesher-owner owners replace")
    members = json.loads(db1.run_ok("wesher", "members", "--json"))["members"]
    states = {member["name"]: member["state"] for member in members}
    assert states.get("web1", "revoked") == "revoked"


def test_a_rebuilt_node_has_its_rules_and_its_address_before_its_first_tunnel(make_site: MakeSite) -> None:  # noqa: F811
    """`spare` stands for db1 after its rebuild."""
    site = make_site(("web1", "db1", "spare"), [])
    web1, db1, spare = site.servers.values()
    append(site, '["db*"]\nallow = ["web*:5432"]\n[db1]\naddress = "10.70.0.5"')
    for server in (db1, spare):
        server.run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)

    with never_answering(web1, "10.70.0.5"):
        assert site.type("wesher-owner init web1 db1 --yes").status == 1, "the file has no rules for web1"
        site.follow("wesher-owner init web1 db1 --open web1")
        assert connects(web1, "10.70.0.5", 5432)
        db1.kill()
        site.follow("sed -i /^address/d mesh.toml")
        assert re.search(r"\nrevoke +db1 ", site.follow("wesher-owner add db1=spare").screen)
        assert connects(web1, "10.70.0.5", 5432)

    spare.run_ok("wesher", "uninstall", "--purge")
    assert spare.run("test", "-e", "/etc/default/wesher").status == 1


def test_a_deleted_rule_fails_the_run_until_the_instances_port_is_closed(make_site: MakeSite) -> None:  # noqa: F811
    site = make_site(("db1", "web-1"), [])
    db1, instance = site.servers.values()
    append(site, '["*"]\nallow = ["db1:5432", "db1:6000"]')
    (token,) = re.findall(
        r"wesher1_\S+", site.follow("wesher-owner init db1; wesher-owner invite --for 'web-*'").screen
    )
    instance.run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)
    instance.run_ok("wesher", "set", "--file=-", stdin=site.laptop.run_ok("cat", "/root/mesh.toml"))
    assert join(instance, token).status == 0
    assert "1 matching" in site.follow("wesher-owner plan").screen

    applied = site.type("""sed -i 's/, "db1:6000"//' mesh.toml; wesher-owner apply""")
    assert (applied.status, connects(db1, "web-1", 6000), "6000" in db1.run_ok("wesher", "set")) == (6, True, False)
    paste_fix(instance, applied.screen)
    assert (site.type("wesher-owner plan").status, connects(db1, "web-1", 6000)) == (0, False)

    instance.kill()
    assert "offline" in site.follow("wesher-owner plan").screen


def test_a_host_joins_only_with_rules_or_open_on_purpose(make_site: MakeSite) -> None:  # noqa: F811
    """Each host follows another of the printed fixes."""
    site = make_site(("db1", "web-1", "web-2", "web-3"), [])
    _, *instances = site.servers.values()
    append(site, '["*"]\nallow = []\n[web-1]\nallow = ""')
    (token,) = re.findall(
        r"wesher1_\S+", site.follow("wesher-owner init db1; wesher-owner invite --for 'web-*'").screen
    )
    for number, instance in enumerate(instances):
        instance.write("/root/mesh.toml", site.laptop.run_ok("cat", "/root/mesh.toml"))
        files = "sh", "-c", "cat /etc/default/wesher /var/lib/wesher/*; systemctl is-enabled wesher"
        before, refused = instance.run(*files).out, join(instance, token)
        assert (refused.status, instance.run(*files).out) == (1, before)
        instance.run_ok("sh", "-ec", f"cd; {re.findall('`sudo (.*?)`', refused.err)[number]}")
        assert join(instance, token).status == 0
    members = json.loads(site.laptop.run("sh", "-c", "cd; wesher-owner plan db1 'web*' --json").out)["members"]
    assert [(one["rules"], one["drift"]) for one in members] == [
        ("wide open", []),
        ("matching", []),
        ("wide open", ["allow"]),
    ]


def test_a_colleagues_laptop_gets_the_name_and_the_rules_that_the_owner_has_chosen(make_site: MakeSite) -> None:  # noqa: F811
    """Its host name would give it a web server's rules, and its user only pastes the token."""
    site = make_site(("db1", "weber"), [])
    db1, laptop = site.servers.values()
    append(site, '["*"]\nallow = ["carol-*:5432"]\n["web*"]\nallow = ["db1:6000"]')
    for machine in (db1, laptop):
        machine.run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)
    site.follow("wesher-owner init db1")
    invited = site.follow(pages.OWNER.find("wesher-owner invite").replace("laptop1", "carol-laptop")).screen
    (token,) = re.findall(r"wesher1_\S+", invited)

    (approval,) = re.findall(r"wesher-owner approve carol-laptop .*", join(laptop, token).out)
    assert not connects(laptop, status(db1)["node"]["overlay_addr"], 5432)
    site.follow(approval)
    until(lambda: connects(laptop, "db1", 5432), 30, "the laptop has Carol's rights")
    assert not connects(db1, "carol-laptop", 6000)
    assert "matching" in site.follow("wesher-owner plan").screen

    settings = laptop.run_ok("cat", "/etc/default/wesher")
    (other_token,) = re.findall(r"wesher1_\S+", site.follow("wesher-owner invite --name anna").screen)
    assert join(laptop, other_token).status == 1, "no later token renames it"
    assert laptop.run_ok("cat", "/etc/default/wesher") == settings

    laptop = site.reboot("weber")
    laptop.run_ok("systemd-run", "/opt/wesher/current/bin/python", "-c", LISTEN)
    until(lambda: connects(laptop, "db1", 5432), 60, "the laptop is back")
    assert not connects(db1, "carol-laptop", 6000)

    address = status(db1)["node"]["overlay_addr"]
    site.follow("wesher-owner revoke carol-laptop")
    assert join(laptop, token).status != 0
    assert not connects(laptop, address, 5432)
