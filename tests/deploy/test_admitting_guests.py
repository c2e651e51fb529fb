"""`wesher set` on a node that admits guests. Two addresses on hub1 stand in for them, which db1 can't tell apart."""

from __future__ import annotations

import socket
from contextlib import ExitStack

import pytest

from tests.deploy import test_owner
from tests.deploy.mesh import status
from tests.deploy.test_owner import MakeSite
from tests.lab.datagrams import stream_datagrams
from tests.lab.namespaces import inside_network
from tests.lab.until import bound

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

make_site = test_owner.make_site

NET, ANNA, BOB = "172.27.80.0/22", "172.27.80.2", "172.27.80.3"
ADMIT = (f"guests=anna={ANNA},bob={BOB}", f"accept-routes={NET}=hub1", "allow=anna+web1:22+5432,bob:22")


def test_guests_come_and_go_without_force_whether_or_not_their_node_is_there(make_site: MakeSite) -> None:
    site = make_site(["hub1", "db1", "web1"], [])
    site.follow("wesher-owner init hub1 db1 web1")
    hub, db, web = site.servers.values()
    link = f"link add guests up type bridge\naddress add {ANNA}/22 dev guests\naddress add {BOB}/22 dev guests\n"
    hub.run_ok("ip", "-batch", "-", stdin=link)
    hub.run_ok("wesher", "set", f"routes={NET}")
    db.run_ok("wesher", "set", "allow=web1:22+5432")
    address = status(db)["node"]["overlay_addr"]

    with stream_datagrams(web.pid, db.pid, address, [5432]) as tally, ExitStack() as logins:
        added = db.run("wesher", "set", *ADMIT)
        assert (added.status, "bob" in added.err) == (0, False), added.err
        assert "applies to bob" in db.run_ok("wesher", "check", "--unit", "wesher")
        with open(f"/proc/{hub.pid}/ns/net", "rb") as network, inside_network(network.fileno()):
            for guest in (ANNA, BOB):
                logins.enter_context(socket.create_connection((address, 22), bound(5), (guest, 0)))
        refused = db.run("wesher", "set", "allow=anna+web1:22+5432,bob:80")
        assert (refused.status, "guest bob" in refused.err, "anna" in refused.err) == (1, True, False)
        db.run_ok("wesher", "set", f"guests=anna={ANNA}", "allow=anna+web1:22+5432")
        db.run_ok("wesher", "set", "guests=", "accept-routes=", "allow=web1:22+5432")
        assert ANNA in db.run_ok("ss", "-tn")  # what is left of her login must not block the next changes
        db.run_ok("wesher", "set", "allow+=web1:80")
        hub.run_ok("systemctl", "stop", "wesher")
        db.run_ok("wesher", "set", *ADMIT)
    assert tally.arrived == {5432: tally.sent}
