"""A company fits into a mesh file, and a file beyond a limit gets one short error at once."""

from __future__ import annotations

import resource
import subprocess
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.common.mesh_file.company import HEAD, name_staff, write_company, write_guests, write_section
from tests.unit.steps import counting_steps
from wesher.common.config import options
from wesher.common.config.changes import check_changes
from wesher.common.config.options import describe_value, format_access_rules, parse_access_rule, parse_access_rules
from wesher.common.mesh_file.parser import parse_mesh_file
from wesher.common.policy.digest import digest_policy
from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy

TEAM_1, TEAM_2 = name_staff(3)[1:]
HOST = ip_address("192.168.7.101")

COMPANY_RULES = {
    "ports": ([f"@staff:{8000 + number}" for number in range(200)], Target.at(8199), Target.at(8200)),
    "hosts": ([f"@staff:192.168.7.{number + 1}:443" for number in range(200)], Target.at(443, HOST), Target.at(443)),
    "teams": ([f"@team{number % 20}:{8000 + number}" for number in range(200)], Target.at(8181), Target.at(8182)),
    "unions": ([f"@staff+ci{number}:{8000 + number}" for number in range(200)], Target.at(8199), Target.at(8200)),
}


@pytest.mark.full
@pytest.mark.parametrize("are_guests", [True, False])
@pytest.mark.parametrize("kind", COMPANY_RULES)
def test_a_node_takes_200_rules_for_1000_devices(kind: str, are_guests: bool) -> None:
    rules, opened, closed = COMPANY_RULES[kind]
    settings = parse_mesh_file(write_company(rules, are_guests=are_guests).encode()).select("gw1")

    head = {"WESHER_OVERLAY_NET": "10.70.0.0/16", "WESHER_OWNER": HEAD.split()[-2]}
    started = check_changes(head, settings)
    subprocess.run(["/bin/true"], env=dict(settings), check=True)  # Linux limits the size of a variable

    # The helper publishes the rules that it has parsed, and root's commands read them again.
    for policy in Policy.of(settings), Policy(parse_access_rules(describe_value(started.allow)), started.guests):
        assert policy.allows(policy.interpret(TEAM_1), opened)
        assert not policy.allows(policy.interpret(TEAM_1), closed)
        assert not policy.admits(policy.interpret("stranger"))


def test_a_mail_server_fits() -> None:
    rules = ["*:25+80+110+143+443+465+587+993+995+4190", *(f"anna:{port}" for port in range(1, 20))]
    file = parse_mesh_file(write_section("mail1", allow=rules).encode())
    assert file.select("mail1").get_explicit("allow") == ",".join(rules)


def test_a_group_that_several_sections_name_is_listed_once() -> None:
    sections = "".join(write_section(title, allow=[f"@staff:{len(title)}"]) for title in ("w*", "we*", "web*", "web1*"))
    file = parse_mesh_file((write_company([]) + sections + write_section("web1", allow=["@staff:99"])).encode())
    policy = file.select_policy("web1")
    assert str(policy.find_open_ports(policy.interpret(TEAM_2))) == "2-5+99"


_RULES = st.builds(
    "{}{}{}".format,
    st.sampled_from(["anna", "anna+bob", "web*"]),
    st.sampled_from(["", ":192.168.7.5", ":192.168.7.0/24", ":[fd00::/64]"]),
    st.sampled_from(["", ":22", ":80+443", ":20-25"]),
)


@given(st.lists(_RULES, min_size=1))
def test_the_short_form_of_rules_means_the_same(texts: list[str]) -> None:
    rules = tuple(map(parse_access_rule, texts))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(options, "MAX_ACCESS_CHARS", 0)
        patch.setattr("wesher.common.config.ports.MAX_PORT_RANGES", 2)
        short_form = format_access_rules(rules)
    assert short_form.count("anna+bob") <= 1
    assert digest_policy(Policy.parse(short_form)) == digest_policy(Policy(rules))


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (
            write_section("*", allow=["x:999"]) + write_section("db1", allow=[f"a:{port}" for port in range(1, 257)]),
            "line 6: allow, with all sections for db1: 257 different rules are too many; list at most 256",
        ),
        (write_section("db1", allow=["+".join(name_staff(5000))]), "the rules are too long; they can take 120 KiB"),
        (
            write_section("@a", members=name_staff(4000))
            + write_section("gw1", allow=[f"@a:192.168.7.{number}" for number in range(200)]),
            "one by one, they can take 10 MiB",
        ),
    ],
    ids=range(3),
)
def test_rules_beyond_a_limit_are_a_mistake_in_the_file(text: str, error: str) -> None:
    with pytest.raises(ValueError, match=error):
        parse_mesh_file((HEAD + text).encode())


_READ_FILE = "from wesher.common.mesh_file.parser import parse_mesh_file as read; text = sys.stdin.buffer.read()"
_READ_TOKEN = "from wesher.common.admission.token import decode_token as read; text = sys.stdin.read()"
_LARGE_GROUP = write_section("@a", members=name_staff(4000))

HOSTILE_INPUTS = {
    "a deep key": (_READ_FILE, "a." * 30_000 + "a = 1\n"),
    "a deep key in quotes": (_READ_FILE, "[" + '"a" . ' * 30_000 + "a]\n"),
    "deep lists": (_READ_FILE, "a = " + "[" * 100_000 + "]" * 100_000),
    "open quotes": (_READ_FILE, 'a = "' + '\\"' * 400_000),
    "a long value": (_READ_FILE, write_section("db1", mtu="9" * 900_000)),
    "a long key": (_READ_FILE, write_section("db1", **{"m" * 900_000: 1})),
    "a group in many rules": (
        _READ_FILE,
        _LARGE_GROUP + write_section("db1", allow=[f"@a+b{n}" for n in range(50_000)]),
    ),
    "a group in many assertions": (
        _READ_FILE,
        _LARGE_GROUP + write_section("db1", must_deny=[f"@a:{port}" for port in range(1, 50_000)]),
    ),
    "a megabyte of tokens": (_READ_TOKEN, "wesher1_" * 131_072),
}


@pytest.mark.full
@pytest.mark.parametrize("kind", HOSTILE_INPUTS)
def test_a_hostile_input_gets_one_line_within_limits_on_memory_and_time(kind: str) -> None:
    def set_limits() -> None:
        resource.setrlimit(resource.RLIMIT_AS, (512 << 20, 512 << 20))
        resource.setrlimit(resource.RLIMIT_CPU, (30, 30))  # stops a quadratic reader, and not a slow machine

    reader, text = HOSTILE_INPUTS[kind]
    program = f"import sys; {reader}\ntry: read(text)\nexcept ValueError as error: print(error)"
    command = [sys.executable, "-c", program]
    done = subprocess.run(
        command,
        input=text,
        capture_output=True,
        text=True,
        preexec_fn=set_limits,
        cwd=Path(__file__).parents[4],
        check=False,
    )
    assert (done.returncode, done.stdout.count("\n"), len(done.stdout) < 600) == (0, 1, True), done.stderr[-500:]


def count_steps_to_read(node_count: int) -> int:
    """Count the steps to read and doubt a file whose nodes each have their own rule, address and assertion."""
    guests = name_staff(node_count // 4)[:999]
    text = HEAD + write_guests(guests)
    for number in range(node_count):
        rule = f"{guests[number % len(guests)]}:{number + 1}"
        address = f"10.70.{number // 250}.{number % 250 + 1}"
        text += write_section(f"n{number}", ssh=f"n{number}", address=address, allow=[rule], must_allow=[rule])

    with counting_steps() as steps:
        file = parse_mesh_file(text.encode())
        assert [*file.list_doubts(()), *file.list_idle_assertions(())] == []
    return steps.count


@pytest.mark.full
def test_reading_a_file_takes_work_in_proportion_to_its_size() -> None:
    assert count_steps_to_read(4000) < 2 * 8 * count_steps_to_read(500)
