"""Decode a token. The input is `mode u8 | bytes`: a text, or the content of a token, to which the target adds the
checksum. Promises:

- Only ValueError is raised, and its text doesn't repeat the input.
- An accepted invitation survives encoding, and has no line break, with which it could add a line to the settings.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Final

from wesher.common.admission.token import decode_token, encode_token

IS_TEXT: Final = 1


def check(data: bytes) -> None:
    content = data[1:]
    if data and data[0] & IS_TEXT:
        text = content.decode(errors="replace")
    else:
        text = "wesher1_" + base64.urlsafe_b64encode(content + hashlib.sha256(content).digest()[:4]).decode()

    try:
        invitation = decode_token(text)
    except ValueError as error:
        assert str(error).startswith(("the token is incomplete", "this token needs", "this is not a token"))
        return
    assert decode_token(encode_token(invitation)) == invitation
    words = [invitation.node_name, invitation.hosts_suffix, invitation.overlay_net]
    words += [contact.name + contact.address for contact in invitation.contacts]
    words += [name + text for name, text in invitation.settings]
    assert all(word.isprintable() and " " not in word for word in words)
