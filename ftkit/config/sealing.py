"""Encrypt and authenticate small values with a shared secret, so that they can pass through an open store.

This is the SIV construction, built from the standard library: HMAC-SHA256 of the value is both its tag and
the nonce of a SHAKE-256 key stream. Equal values therefore give equal results, and nothing else leaks.
"""

from __future__ import annotations

import hashlib
import hmac

_TAG_BYTES = 32


def seal(secret: str, value: bytes, context: bytes) -> str:
    """Return `value` encrypted, in hexadecimal. The result also authenticates `context`."""
    tag = _tag(secret, value, context)
    return (tag + _mask(secret, tag, value)).hex()


def unseal(secret: str, sealed: str, context: bytes) -> bytes:
    """Return the value, or raise `ValueError` unless it was sealed with this secret and context."""
    data = bytes.fromhex(sealed)
    value = _mask(secret, data[:_TAG_BYTES], data[_TAG_BYTES:])
    if not hmac.compare_digest(data[:_TAG_BYTES], _tag(secret, value, context)):
        raise ValueError("it was not written with this job's token")
    return value


def _tag(secret: str, value: bytes, context: bytes) -> bytes:
    # Without a prefix, HMAC would reduce a long secret to its SHA-256, which the job's config shows.
    return hmac.digest(f"tag {secret}".encode(), hashlib.sha256(context).digest() + value, "sha256")


def _mask(secret: str, tag: bytes, data: bytes) -> bytes:
    stream = hashlib.shake_256(hmac.digest(f"mask {secret}".encode(), tag, "sha256")).digest(len(data))
    return bytes(one ^ other for one, other in zip(data, stream, strict=True))
