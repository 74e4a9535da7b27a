"""An index of the receiver's tensors saves work after the manifest has arrived, and changes no result."""

import cProfile
import itertools
import random
import threading

import numpy as np
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from transport import StateMismatch, encode
from transport.state.destination import Destination
from transport.state.index import Index, tensors_by_path
from transport.state.manifest import dump, parse
from transport.state.tensors import are_separate

KEYS = ["a", "b", "a/b", "a~2", "", "__metadata__", 7, frozenset([8, 0])]
LEAVES = [
    *[lambda pool: torch.rand(2, 3)] * 6,
    lambda pool: torch.nn.Parameter(torch.rand(2, 3)),
    lambda pool: torch.rand(3, 2).t(),
    lambda pool: torch.rand(2, 6)[:, ::2],
    lambda pool: torch.rand(3).expand(2, 3),
    lambda pool: torch.rand(2, 3).to_sparse(),
    lambda pool: torch.rand(2, 3).double(),
    lambda pool: torch.rand(0),
    lambda pool: pool[:2],
    lambda pool: pool[1:3],
    lambda pool: pool[2:],
    lambda pool: torch.randint(99, (4,), dtype=torch.uint8),
    lambda pool: np.arange(4, dtype=np.uint8),
    lambda pool: None,
    lambda pool: 5,
]


def build(seed, edits, pool, depth=0):
    """Return the state of a seed. The generator `edits`, if any, changes a few of its branches."""
    rng = random.Random(seed + bool(depth and edits and edits.random() < 0.15))
    if depth and rng.random() < depth / 3:
        return rng.choice(LEAVES)(pool)
    items = [build(rng.getrandbits(32), edits, pool, depth + 1) for _ in range(rng.randrange(4))]
    return items if rng.random() < 0.2 else dict(zip(rng.sample(KEYS, 3), items, strict=False))


def receive(encoded, into, index):
    """Return the error, or the received state's bytes and the paths of the tensors that were reused."""
    try:
        destination = Destination(parse(dump(encoded.manifest)), into, own=index)
    except StateMismatch as error:
        return str(error)
    data = b"".join(encoded.views(0, encoded.size))
    for view in destination.views(0, encoded.size):
        view[:], data = data[: len(view)], data[len(view) :]
    destination.accept(0, encoded.size)
    own = {id(tensor) for _, tensor in tensors_by_path(into, "")}
    result = destination.result()
    return encode(result).tobytes(), [path for path, t in tensors_by_path(result, "") if id(t) in own]


def test_the_index_gives_the_results_and_the_errors_of_the_full_walk():
    outcomes = []
    for seed in range(1000):
        encoded = encode(build(seed, None, torch.rand(4, 3)))
        plain, indexed = (build(seed, random.Random(-seed), torch.rand(4, 3)) for _ in range(2))
        outcomes.append(receive(encoded, plain, None))
        assert receive(encoded, indexed, Index(indexed)) == outcomes[-1], seed
    assert 100 < sum(isinstance(outcome, str) for outcome in outcomes) < 500


@settings(deadline=None)
@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 5), st.integers(1, 2)), max_size=6))
def test_a_separate_tensor_is_contiguous_and_overlaps_no_other(slices):
    pool = torch.arange(30)
    tensors = [pool[start : start + length : step] for start, length, step in slices]
    spans = [set(range(t[0], t[-1] + 1)) if len(t) else set() for t in tensors]
    shared = {i for i, j in itertools.permutations(range(len(spans)), 2) if spans[i] & spans[j]}
    expected = [len(t) > 0 and t.is_contiguous() and i not in shared for i, t in enumerate(tensors)]
    assert are_separate(tensors) == expected


def test_the_index_spares_most_calls_although_the_source_has_another_tensor():
    into = {"optimizer": {n: {"mean": torch.ones(4), "step": torch.ones(())} for n in range(200)}}
    manifest, calls = encode({"loader": torch.ones(3), **into}).manifest, []
    for index in (None, Index(into)):
        with cProfile.Profile() as profile:
            Destination(manifest, into, own=index)
        calls.append(sum(entry.callcount for entry in profile.getstats()))
    assert calls[1] < 0.4 * calls[0]


def test_a_fetch_inspects_its_tensors_before_the_source_has_published(make_transport):
    source = make_transport()
    publisher = threading.Thread(target=source.publish, args=("v", {"w": torch.ones(3)}))

    class Watched(dict):
        def items(self):
            if publisher.ident is None:
                publisher.start()
            return super().items()

    into = Watched(w=torch.zeros(3))
    make_transport().fetch([source.address], "v", into, deadline_s=30)
    publisher.join()
    assert into["w"].tolist() == [1, 1, 1]
