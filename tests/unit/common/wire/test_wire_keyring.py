"""The keyring: what it encrypts and decrypts, what it refuses, and that it never shows a key."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring

FIRST, SECOND, THIRD = (bytes([n]) * 32 for n in (1, 2, 3))
NONCE = bytes(range(12))


def get_error_code(keyring: Keyring, blob: bytes, aad: bytes = b"") -> str:
    """Return the code of the error that the decryption raises."""
    with pytest.raises(WireError) as caught:
        keyring.decrypt(blob, aad)
    return caught.value.code


@given(st.binary(max_size=200), st.binary(max_size=20), st.sampled_from([16, 24, 32]))
def test_an_encrypted_text_can_be_decrypted(plaintext, aad, key_size):
    """This holds for AES-128, AES-192 and AES-256. The encryption adds 29 bytes."""
    keyring = Keyring([bytes(key_size)])
    blob = keyring.encrypt(plaintext, aad, NONCE)
    assert len(blob) == len(plaintext) + 29
    assert blob[:13] == b"\x01" + NONCE
    assert keyring.decrypt(blob, aad) == plaintext


@given(st.binary(max_size=100), st.binary(max_size=10))
def test_any_bytes_without_a_valid_tag_raise_wire_error(blob, aad):
    assert get_error_code(Keyring([FIRST]), blob, aad) in {"empty", "encryption_version", "truncated", "undecryptable"}


@given(st.integers(1, 41), st.integers(1, 255))
def test_one_changed_byte_is_noticed(at, mask):
    """The byte can be in the nonce, the ciphertext or the tag."""
    keyring = Keyring([FIRST])
    blob = bytearray(keyring.encrypt(b"thirteen byte", b"", NONCE))
    blob[at] ^= mask
    assert get_error_code(keyring, bytes(blob)) == "undecryptable"


def test_a_blob_with_other_associated_data_is_refused():
    """So an attacker cannot send the blob of a packet as a stream, or with another length."""
    keyring = Keyring([FIRST])
    assert get_error_code(keyring, keyring.encrypt(b"text", b"", NONCE), b"\x0a\0\0\0\x21") == "undecryptable"


@pytest.mark.parametrize("version", [0, 2, 244, 255])
def test_only_encryption_version_1_is_accepted(version):
    """The version byte is not authenticated, so an attacker can change it."""
    keyring = Keyring([FIRST])
    blob = keyring.encrypt(b"sixteen bytes ok", b"", NONCE)
    assert get_error_code(keyring, bytes([version]) + blob[1:]) == "encryption_version"


@pytest.mark.parametrize("size", [1, 13, 28])
def test_a_blob_too_short_for_its_tag_is_refused(size):
    """This is checked before the decryption."""
    keyring = Keyring([FIRST])
    assert get_error_code(keyring, keyring.encrypt(b"", b"", NONCE)[:size]) == "truncated"


def test_each_key_of_the_keyring_can_decrypt():
    """During a key rotation, two keys are in use."""
    ring = Keyring([FIRST, SECOND])
    assert ring.decrypt(Keyring([SECOND]).encrypt(b"text", b"", NONCE), b"") == b"text"
    assert get_error_code(ring, Keyring([THIRD]).encrypt(b"text", b"", NONCE)) == "undecryptable"


def test_the_primary_key_encrypts_unless_another_key_is_selected():
    """The other key is for a member that may have no other one.

    If it is not in the keyring, the primary key is used.
    """
    ring = Keyring([FIRST, SECOND])
    assert ring.encrypt(b"text", b"", NONCE) == Keyring([FIRST]).encrypt(b"text", b"", NONCE)
    assert ring.encrypt(b"text", b"", NONCE, SECOND) == Keyring([SECOND]).encrypt(b"text", b"", NONCE)
    assert ring.encrypt(b"text", b"", NONCE, THIRD) == Keyring([FIRST]).encrypt(b"text", b"", NONCE)


def test_the_decryption_can_return_the_key_that_it_used():
    """So the answer can be encrypted with the same key."""
    ring = Keyring([FIRST, SECOND])
    for key in (FIRST, SECOND):
        assert ring.decrypt_and_get_key(Keyring([key]).encrypt(b"text", b"", NONCE), b"") == (b"text", key)


def test_new_keys_replace_all_old_ones():
    """Their order is kept, and each key is there once."""
    ring = Keyring([FIRST])
    ring.set_keys([THIRD, SECOND, THIRD])
    assert ring.keys() == (THIRD, SECOND)
    assert get_error_code(ring, Keyring([FIRST]).encrypt(b"text", b"", NONCE)) == "undecryptable"
    assert ring.encrypt(b"text", b"", NONCE) == Keyring([THIRD]).encrypt(b"text", b"", NONCE)


@pytest.mark.parametrize("keys", [[], [FIRST, b"short"]])
def test_bad_new_keys_change_nothing(keys):
    """Otherwise there would be no key for the encryption."""
    ring = Keyring([SECOND])
    with pytest.raises(ValueError, match="key"):
        ring.set_keys(keys)
    assert ring.keys() == (SECOND,)


@pytest.mark.parametrize("keys", [[], [b""], [bytes(15)], [bytes(33)], [FIRST, bytes(20)]])
def test_a_keyring_needs_at_least_one_aes_key_and_no_others(keys):
    """An AES key has 16, 24 or 32 bytes."""
    with pytest.raises(ValueError, match="needs a key" if not keys else "must be 16, 24 or 32"):
        Keyring(keys)


@pytest.mark.parametrize("size", [0, 11, 13])
def test_a_nonce_has_twelve_bytes(size):
    """AES-GCM accepts other lengths, but other nodes do not."""
    with pytest.raises(ValueError, match="nonce"):
        Keyring([FIRST]).encrypt(b"", b"", bytes(size))


def test_no_key_is_ever_shown():
    """It is neither in a `repr` nor in an error message."""
    secret = b"0123456789abcdef"
    ring = Keyring([FIRST, secret])
    shown = [repr(ring), str(ring), f"{ring}"]
    for attempt in (lambda: ring.set_keys([secret[:15]]), lambda: ring.set_keys([FIRST, secret + b"!"])):
        with pytest.raises(ValueError) as caught:  # noqa: PT011 - the test looks at the text
            attempt()
        shown.append(str(caught.value))
    for form in (secret.decode()[:15], secret.hex()[:30], "\\x01\\x01"):
        assert not any(form in text for text in shown)
