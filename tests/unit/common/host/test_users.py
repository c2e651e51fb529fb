"""The users of the two processes: names, numbers, and texts that cannot be users."""

from __future__ import annotations

import pwd

import pytest

from wesher.common.host.users import MAX_ID, BadUsers, Credentials, resolve_users


def identity(name: str) -> Credentials:
    """Return the identity that the system has for this name."""
    entry = pwd.getpwnam(name)
    return Credentials(entry.pw_uid, entry.pw_gid)


ORDINARY = [entry for entry in pwd.getpwall() if entry.pw_uid and entry.pw_gid]
"""Every system has some: daemon, bin, nobody."""
FIRST = ORDINARY[0]
SECOND = next(entry for entry in ORDINARY if entry.pw_uid != FIRST.pw_uid)
FREE = next(number for number in range(61001, 62000) if number not in {entry.pw_uid for entry in pwd.getpwall()})


def test_users_can_be_names() -> None:
    """Each process also gets the group of its user."""
    expected = (identity(FIRST.pw_name), identity(SECOND.pw_name))
    assert expected == resolve_users(f"{FIRST.pw_name}:{SECOND.pw_name}")


def test_users_can_be_numbers() -> None:
    """If a number has a name, it gets the group of this user. Otherwise the group has the same number."""
    assert (identity(FIRST.pw_name), Credentials(FREE, FREE)) == resolve_users(f"{FIRST.pw_uid}:{FREE}")


def test_one_user_can_be_a_name_and_the_other_a_number() -> None:
    """A container may know the name of only one of them."""
    assert (Credentials(FREE, FREE), identity(FIRST.pw_name)) == resolve_users(f"{FREE}:{FIRST.pw_name}")


def test_if_only_the_agents_user_is_given_the_helper_has_its_default() -> None:
    """An example is `--user 61001`."""
    try:
        expected = identity("wesher-priv")
    except KeyError:
        with pytest.raises(BadUsers, match="no such user: wesher-priv; create it with: useradd"):
            resolve_users(f"{FREE}")
    else:
        assert (Credentials(FREE, FREE), expected) == resolve_users(f"{FREE}")


def test_missing_users_are_named_with_the_commands_that_make_them() -> None:
    """An operator can copy all commands at once."""
    with pytest.raises(BadUsers) as raised:
        resolve_users("no-such-a:no-such-b")
    assert str(raised.value) == (
        "no such user: no-such-a, no-such-b; create it with: "
        "useradd --system --no-create-home --shell /usr/sbin/nologin no-such-a; "
        "useradd --system --no-create-home --shell /usr/sbin/nologin no-such-b"
    )


@pytest.mark.parametrize(
    "text",
    [
        "root:61001",
        "61001:root",
        "0:61001",
        "61001:0",
        "000:61001",
        "61001:61001",
        f"{FIRST.pw_name}:{FIRST.pw_uid}",
    ],
)
def test_the_two_users_must_be_different_and_not_root(text: str) -> None:
    """With one uid for both, the agent could control the helper with ptrace."""
    with pytest.raises(BadUsers, match=r"agent and helper need two different users; neither may be root"):
        resolve_users(text)


@pytest.mark.parametrize("number", [str(MAX_ID + 1), "9" * 11, "9" * 5000])
def test_a_number_above_the_highest_uid_is_refused(number: str) -> None:
    """For the kernel, the next number means that the uid does not change."""
    with pytest.raises(BadUsers, match=f"the highest is {MAX_ID}"):
        resolve_users(f"{number}:{FREE}")


@pytest.mark.parametrize("text", ["", ":", "-1:61001", "61001:-1", "٣:61001", "1e3:61001", "a b:61001"])
def test_a_text_that_is_no_valid_number_is_reported_as_a_missing_user(text: str) -> None:
    with pytest.raises(BadUsers, match="no such user"):
        resolve_users(text)
