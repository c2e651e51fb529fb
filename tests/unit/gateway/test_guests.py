"""The guests' file, which the administrator may change by hand."""

from ipaddress import ip_address, ip_interface, ip_network
from random import Random

import pytest

from wesher.gateway.guests import (
    Guest,
    GuestsLink,
    add_guest,
    choose_address,
    make_file,
    read_guests,
    read_link,
    remove_peers,
)

LINK = "[Interface]\nPrivateKey = secret\nAddress = 172.31.87.1/24\nPostUp = wesher gateway\n"
PHONE = Guest("phone", "cGhvbmU=", ip_address("172.31.87.2"), (ip_network("10.0.0.0/8"), ip_network("192.168.7.0/24")))
LAPTOP = Guest("laptop", "bGFwdG9w", ip_address("172.31.87.3"), (ip_network("192.168.7.50/32"),))


def test_the_file_has_the_guests_that_were_added() -> None:
    text = add_guest(add_guest(LINK, PHONE), LAPTOP)

    assert text.startswith(LINK)
    assert read_guests(text) == [PHONE, LAPTOP]
    assert read_guests(LINK) == read_guests("") == []


def test_names_and_the_exit_are_read_as_they_were_written() -> None:
    phone = PHONE._replace(names="wgoverlay", has_exit=True, excepted=(ip_network("45.33.1.10"),))

    assert read_guests(add_guest(add_guest(LINK, phone), LAPTOP)) == [phone, LAPTOP]
    assert not read_guests(add_guest(LINK, phone).replace("Exit = yes", "Exit = no"))[0].has_exit


def test_a_damaged_expiry_is_an_error_rather_than_no_expiry() -> None:
    phone = PHONE._replace(expires_at=1_800_000_000)
    text = add_guest(LINK, phone)

    assert read_guests(text) == [phone]
    for damaged in ("", "soon", "2027-01-15T08:00:00"):
        with pytest.raises(ValueError, match="phone"):
            read_guests(text.replace("2027-01-15T08:00:00Z", damaged))


def test_the_other_guests_and_changes_by_hand_stay_when_one_is_removed() -> None:
    text = add_guest(add_guest(LINK + "MTU = 1300  # by hand\n", PHONE), LAPTOP)

    without = remove_peers(text, [PHONE.public_key])

    assert read_guests(without) == [LAPTOP]
    assert remove_peers(without, [LAPTOP.public_key]).rstrip("\n") == LINK + "MTU = 1300  # by hand"


def test_a_peer_without_comments_may_reach_nothing() -> None:
    peer = "\n[peer]\npublickey=a2V5\nAllowedIPs=172.31.87.9/32, 192.168.50.0/24 # at home\n[Peer]\nPublicKey = new\n"

    assert read_guests(LINK + peer) == [Guest("a2V5", "a2V5", ip_address("172.31.87.9"), ())]


def test_an_invalid_network_is_reported_with_its_guest() -> None:
    text = add_guest(LINK, PHONE).replace("192.168.7.0/24", "192.168.7/24")

    with pytest.raises(ValueError, match=r"wesher-guests.conf, guest phone: '192.168.7/24' .*; correct this line"):
        read_guests(text)


def test_an_ipv6_guest_has_an_ipv6_address() -> None:
    phone = Guest("phone", "cGhvbmU=", ip_address("fd57::2"), (ip_network("fd00::/8"),))

    assert read_guests(add_guest(LINK, phone)) == [phone]


def test_the_link_is_read_as_it_was_written() -> None:
    link = GuestsLink("secret=", ip_interface("172.31.87.1/24"), 51821)
    text = make_file(link, "wesher gateway")

    assert read_link(add_guest(text, PHONE)) == link
    with pytest.raises(ValueError, match=r"wesher-guests.conf: \[Interface\] has no 'listenport'; add it"):
        read_link(text.replace("ListenPort", "# ListenPort"))
    with pytest.raises(ValueError, match=r"wesher-guests.conf: .*172.31.87/24.*; correct this line"):
        read_link(text.replace("172.31.87.1/24", "172.31.87/24"))


def test_a_guest_gets_a_free_address() -> None:
    link = GuestsLink("secret=", ip_interface("172.31.87.1/29"), 51821)
    guests = [PHONE._replace(address=ip_address(f"172.31.87.{number}")) for number in (2, 4, 5, 6)]

    assert choose_address(link, guests, Random(0).choice) == ip_address("172.31.87.3")
    assert choose_address(link, [*guests, LAPTOP], Random(0).choice) is None


@pytest.mark.parametrize("own", ["172.31.87.1/24", "fc57:6573:6865::1/64"])
def test_a_guest_rarely_inherits_the_address_of_one_that_was_removed(own: str) -> None:
    link, random = GuestsLink("secret=", ip_interface(own), 51821), Random(0)

    assert len({choose_address(link, [], random.choice) for _ in range(20)}) > 15
