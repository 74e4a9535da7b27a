"""Pass a value from rank 0 to the other ranks of its group through torch's store, which anyone can read.

Ranks that share a secret encrypt the value with it. Otherwise rank 0 agrees on a key with each rank (X25519).
That is only the fallback, because it authenticates nobody and makes rank 0 wait for the others.
"""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from torch.distributed import Store  # type: ignore[attr-defined]

from ftkit.keeper.sealing import seal, unseal


def send(store: Store, key: str, secret: str, value: bytes, num_ranks: int) -> None:
    """Store `value` for the other ranks. Without a secret, wait until each has called `receive`."""
    store.set(key, secret and seal(secret, value, key.encode()))
    if not secret:
        for rank in range(1, num_ranks):
            own = X25519PrivateKey.generate()
            theirs = store.get(f"{key}/{rank}").decode()
            store.delete_key(f"{key}/{rank}")  # torchrun's store may outlive these processes.
            store.set(f"{key}/{theirs}", f"{_public(own)} {seal(_agreed(own, theirs), value, key.encode())}")


def receive(store: Store, key: str, secret: str, rank: int) -> bytes:
    """Return rank 0's value, or raise `ValueError` if that rank has another secret."""
    own = X25519PrivateKey.generate()
    store.set(f"{key}/{rank}", _public(own))  # Rank 0 must not wait for a rank that will refuse its answer.
    sealed = store.get(key).decode()
    if not (secret or sealed):
        theirs, sealed = store.get(f"{key}/{_public(own)}").decode().split()
        secret = _agreed(own, theirs)
    return unseal(secret, sealed, key.encode())


def _public(own: X25519PrivateKey) -> str:
    return own.public_key().public_bytes_raw().hex()


def _agreed(own: X25519PrivateKey, theirs: str) -> str:
    return own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(theirs))).hex()
