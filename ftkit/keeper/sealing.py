"""Encrypt and authenticate small values with a shared secret, so that they can pass through an open store.

The cipher is AES-SIV, which needs no nonce. Its library is imported on first use, because most commands
never need it.
"""

from __future__ import annotations

import hashlib
from typing import Any


def seal(secret: str, value: bytes, context: bytes) -> str:
    """Return `value` encrypted, in hexadecimal. The result also authenticates `context`."""
    return str(_cipher(secret).encrypt(b"=" + value, [context]).hex())  # OpenSSL may refuse an empty value.


def unseal(secret: str, sealed: str, context: bytes) -> bytes:
    """Return the value, or raise `ValueError` unless it was sealed with this secret and context."""
    from cryptography.exceptions import InvalidTag

    try:
        return bytes(_cipher(secret).decrypt(bytes.fromhex(sealed), [context])[1:])
    except (InvalidTag, ValueError):
        raise ValueError("it was not written with this job's token") from None


def _cipher(secret: str) -> Any:
    from cryptography.hazmat.primitives.ciphers.aead import AESSIV

    # The key must not follow from the token's SHA-256, which the job's config shows.
    return AESSIV(hashlib.sha512(f"seal {secret}".encode()).digest())
