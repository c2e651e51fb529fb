"""The table of system calls in `security/privileges.md` agrees with the seccomp profiles."""

import errno

import pytest

from security.privileges import FILE, REWRITE, calls
from security.privileges.calls import CARRIED_OUT, KILLED, NOT_DONE, PROFILES, condition, lines, table
from security.privileges.document import reconcile
from security.privileges.facts import Table
from wesher.launcher.sandbox.profiles import ANY_OTHER, SyscallRule

RANGE_ERRORS = {"mmap": "EACCES", "socket": "EAFNOSUPPORT"}
"""The errors that our own programs get for the arguments of wireguard-go. The table has one row for a range of them."""
FOREIGN_PROGRAMS = ("log process", "wireguard-go")


def read_answers(column: int) -> set[tuple[str, calls.Condition, str]]:
    """Return the answers for one process, from its column of the table. Each condition has one value for each
    argument."""
    answers = set()
    for line in lines():
        for call in line.calls:
            answers |= {(call, when, line.answers[column]) for when in expand(line.condition)}
    return answers


def expand(when: calls.Condition) -> list[calls.Condition]:
    """Return the condition for each combination of values."""
    found: list[calls.Condition] = [()]
    for argument, values in when:
        found = [(*before, (argument, (value,))) for before in found for value in values]
    return found


def test_the_file_has_the_table_of_the_profiles() -> None:
    """After a change of a profile, the file must be written again."""
    section = FILE.read_text(encoding="utf-8").partition("\n## System calls\n")[2]
    written = [line for line in section.splitlines() if line.startswith("|")]
    assert table() == written, f"{FILE.name} is out of date; if the change is intended, run as root: {REWRITE}"


@pytest.mark.parametrize("name", PROFILES)
def test_the_table_has_each_row_of_a_profile_and_no_other_answers(name: str) -> None:
    """A condition may be there only for another process. Then this process gets the answer that it has for all other
    arguments."""
    rows = {(row.syscall, condition(row)): row.error_number for row in PROFILES[name]}
    texts = {None: CARRIED_OUT, 0: NOT_DONE}
    expected = {
        (call, when, texts.get(answer) or errno.errorcode[answer or 0]) for (call, when), answer in rows.items()
    }
    found = read_answers(list(PROFILES).index(name))

    assert expected <= found
    for call, when, answer in found - expected:
        default = [text for other, wider, text in expected if (other, wider) == (call, when[: len(wider)])]
        default += [text for other, _, text in expected if other == ANY_OTHER]
        default += [KILLED]
        is_in_range = name not in FOREIGN_PROGRAMS and when != ()
        assert answer == (RANGE_ERRORS.get(call, default[0]) if is_in_range else default[0]), (call, when)


def test_each_number_in_a_condition_has_its_own_name() -> None:
    """Otherwise two rows would look the same."""
    for profile in PROFILES.values():
        assert len({(row.syscall, row.conditions) for row in profile}) == len(
            {(row.syscall, condition(row)) for row in profile}
        )


def test_a_number_without_a_name_is_an_error() -> None:
    """The table has no bare numbers, because no reader would understand them."""
    with pytest.raises(LookupError, match="request 21522 of ioctl has no name"):
        condition(SyscallRule("ioctl", ((1, "==", 21522),)))


@pytest.mark.parametrize(
    ("documented", "seen", "is_true"),
    [
        ("seccomp", "no", True),
        ("seccomp", "no; split: seccomp", True),
        ("no", None, True),
        ("seccomp", "yes", False),
        ("seccomp", "no; split: yes", False),
        ("no", "seccomp", False),
        ("no", "yes", False),
        ("yes", "no", False),
    ],
)
def test_a_kernel_may_deny_more_than_the_document_says_but_never_less(
    documented: str, seen: str | None, is_true: bool
) -> None:
    page: dict[str, Table] = {"Network": {"connect": {"helper": documented}}}
    assert (reconcile({"Network": {"connect": {"helper": seen}}}, page) == page) is is_true
