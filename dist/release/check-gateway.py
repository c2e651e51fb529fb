# Exit with status 3 if the upgrade would close part of a subnet behind this host, unless root has agreed to that.
#
# A package must know that before it is unpacked, so obstacles.sh runs this with the Python and the modules of the
# installed release, which is 1.0.0. build.sh puts wesher/common/policy/implied.py above it. The output is one line,
# because that release's trial passes on no more.
# ruff: noqa: F821
import os
import shlex
import socket
import sys

from wesher.common.config.options import parse_subnets
from wesher.common.config.settings import Settings
from wesher.common.policy.grants import FromGuest, contains
from wesher.common.service.running_helper import ConfiguredSettings, find_helper
from wesher.gateway.settings import read_forwarding, read_overlays


def refuse(closing, how_to_keep):
    consent = locate_consent(closing)
    if closing and not os.path.exists(consent):
        sys.stdout.write(
            "in the new release, a rule without a destination only opens this node itself, so the upgrade would close "
            f"{describe_grants(closing)}. To agree, run `sudo touch {consent}`, and upgrade again. To keep that open, "
            f"{how_to_keep}"
        )
        sys.exit(3)


forwarding = read_forwarding(None, None, mistakes=[])

# Each mesh, with the command that changes its settings. A helper that was started by hand has none.
meshes = []
for number, overlay in enumerate(read_overlays(mistakes=[])):
    meshes.append((overlay, "sudo wesher set" if number == 0 else f"sudo wesher set --unit wesher@{overlay.interface}"))
for _, interface in socket.if_nameindex():
    helper = find_helper(interface)
    if helper and not helper.settings.get("service") and helper.settings.get("allow"):
        routes = helper.settings["guard-routes"]
        overlay = forwarding.overlays[0]._replace(
            interface=interface,
            net=Settings().with_values({"overlay-net": helper.settings["overlay-net"]}).overlay_net,
            subnets=parse_subnets(routes) if routes else (),
            access_rules=Policy.parse(helper.settings["allow"]).rules,
        )
        meshes.append((overlay, ""))

for overlay, command in meshes:
    # Nobody can connect to the guests' network, although their hub advertises it.
    subnets = [subnet for subnet in overlay.subnets if subnet != forwarding.guests_net]
    closing = list_implied(overlay.access_rules, subnets)
    rules = shlex.quote(",".join(map(str, closing)))
    if command:
        refuse(closing, f"first run `{command} allow+={rules}`, or add those rules to your mesh file and apply it")
    else:
        refuse(closing, f"first add {rules} to the --allow of {overlay.interface}, and restart wesher")

    # The rules also limit a guest that was added by hand, whose --reach may have networks that the mesh lacks.
    accepted = ConfiguredSettings(overlay.interface).recall_all().list_subnets("accept-routes")
    known = [*accepted, *overlay.subnets, *(other.net for other, _ in meshes)]
    policy = Policy(tuple(overlay.access_rules))
    closing = []
    for guest in forwarding.guests:
        if policy.is_filtering and not guest.is_from_file:
            networks = [network for network in guest.reach if not any(contains(net, network) for net in known)]
            own_rules = [
                grant.with_names([guest.name]).to_rule() for grant in policy.list_grants(FromGuest(guest.name))
            ]
            closing += list_implied(own_rules, networks)
    routes = ",".join(dict.fromkeys(str(grant.target.destination) for grant in closing))
    rules = shlex.quote(",".join(map(str, closing)))
    refuse(
        closing, f"agree, and after the upgrade run `{command or 'sudo wesher set'} routes+={routes} allow+={rules}`"
    )
