"""A live test with the marker `cures` has followed each remedy in the table of faults, or there is a reason why not."""

from __future__ import annotations

import ast
from pathlib import Path

from wesher.common.wording.faults import Fault

ROOT = Path(__file__).parent.parent

WITHOUT_TRIAL = {
    "it answers a wrong command, and names the right one": """
        IS_THIS_NODE IS_ALIVE NOT_KNOWN CLOCK_NOT_SET NO_SUCH_KEY KEY_REPLACED GO_MEMBERS KEY_NOT_SAVED
        OWNER_REVOKES
        LEAVE_INTERRUPTED DETACHED STARTING TOO_MANY_READERS UNTESTED KEY_UNUSED KEY_LACKING BAD_REQUEST""",
    "it names the place that has the cause": """
        NOT_ACCEPTED CONTACT_MISSING NO_MEMBER_HERE NO_SUCH_MACHINE STRANGER NOT_A_MEMBER NO_TUNNEL_YET
        PEER_FORGOTTEN
        HOSTS_NOT_OPENED OTHER_ROUTE TUNNELS_SILENT RELAYED_SILENT
        NETWORK_SILENT_THERE NETWORK_WITHOUT_TUNNEL GATEWAY_UNREADABLE NO_NODE_AT_PORT TUNNEL_DOWN NO_HANDSHAKE
        NOT_SIGNED_UNSEEN INSTANCE_GONE NO_SUBNET NO_NODE_THERE RESOLVED_UNREACHABLE RESOLVER_FAILS LOOKUP_DIFFERS""",
    "the user must repair a network, a clock, a disk or a machine, and wesher then continues": """
        KERNEL_REFUSED HOSTS_NOT_WRITTEN STATE_NOT_WRITTEN JOINS_ITSELF ADDRESS_LOST CLOCK_AHEAD CLOCK_BEHIND
        UNRESOLVED NO_NAME_SERVER SUSPECT FEW_ANSWERS HOST_SILENT NO_WAY NETWORK_OVERLAPS CLOSED_THERE
        NO_CONTACT_ANSWERS ONLY_MEMBER NO_TUNNEL_ANSWER FAILED_TOGETHER IN_OTHER_NETWORK
        HIDDEN_FAILED_TOGETHER NETWORK_SILENT GATEWAY_NO_CARRIER NOT_WESHER CONTACT_UNRESOLVED
        SEEKING_ORIGINAL ONLY_TCP BOTH_PORTS_SILENT NO_PATH_FOR_IPV6 NODE_DOWN""",
    "it only takes commands of wesher-owner, and tests/unit/owner runs them": """
        GUEST_REVOKED MEMBER_LACKS_ROUTE FILE_LACKS_ALIAS GUEST_WITHOUT_NAMES""",
    "the test machines share one kernel, and cannot load a module or reboot": """
        NEEDS_NET_ADMIN NO_KERNEL_WIREGUARD NO_WIREGUARD_INSTALLED NO_WIREGUARD NO_WIREGUARD_GO MODULES_REMOVED""",
    "only an attacker or another version causes it": """
        PEER_WEAK_KEY PEER_ENDPOINT_CLASS PEER_ENDPOINT_TUNNELLED PEER_ENDPOINT_OVERLAY BAD_METADATA NO_METADATA
        UNREAD_BY TUNNEL_LOOPS""",
    "it is a choice between remedies that are followed for other faults": """
        NAMESAKE_BY_OPTION PEER_OWN_ADDRESS PEER_NOT_DERIVED ADDRESS_CONFLICT NAME_CONFLICT HOSTS_TAKEN
        HOSTS_OTHER_DOMAIN GIVEN_ADDRESS_TAKEN ADDRESS_TAKEN FAILED WIREGUARD_PORT_TAKEN CLUSTER_PORT_DENIED
        NOT_OUR_ADDRESS NETWORK_NOT_ACCEPTED PEER_OWN_KEY KEY_SHARED PEER_ADDRESS_RESERVED GATEWAY_NOT_ACCEPTED""",
}


def find_tried_faults() -> set[str]:
    """Return the codes in the markers of all tests."""
    codes = set()
    for path in ROOT.rglob("test_*.py"):
        source = path.read_text()
        if "mark.cures" not in source:
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "pytest.mark.cures":
                codes.update(str(ast.literal_eval(code)) for code in node.args)
    return codes


def test_each_remedy_was_followed_or_has_a_reason() -> None:
    """Faults can share a remedy."""
    tried = find_tried_faults()
    excused = {code for codes in WITHOUT_TRIAL.values() for code in codes.split()}
    assert (tried | excused) <= {*Fault.__members__}
    remedies = {Fault[code].remedy for code in tried | excused} | {""}
    assert [fault.name for fault in Fault if fault.remedy not in remedies] == []
    assert tried & excused == set()
