"""Save states as several writers would, and find the files that they wrote."""

import itertools

import torch

from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import checkpoint_name

_attempts = itertools.count()


def write(store, state, step, writers=1, **options):
    """Write all shares of a state without a commit, and return the name and the receipts."""
    name = checkpoint_name(step, f"a{next(_attempts)}")
    shares = [Share(state, writer=i, writers=writers, **options) for i in range(writers)]
    for share in shares:
        share.stage()
    return name, [store.write(name, share) for share in shares]


def save(store, state, step, writers=1, **options):
    return store.commit(*write(store, state, step, writers, **options))


def resume(store, into=None):
    """Return the step and the state of the newest usable checkpoint."""
    checkpoint, state = store.resume(lambda checkpoint: store.read(checkpoint, into))
    return checkpoint.step, state


def weights(seed):
    generator = torch.Generator().manual_seed(seed)
    shapes = {"embedding": (100, 64), "weight": (32, 32), "bias": (32,)}
    return {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}


def shards(folder):
    return sorted(folder.rglob("*.safetensors"))


def flip(path, position):
    content = bytearray(path.read_bytes())
    content[position] ^= 1
    path.write_bytes(content)
