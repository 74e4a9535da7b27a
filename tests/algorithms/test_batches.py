"""Training data of frameworks: what is dealt out, and what each replica must read for itself."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler, TensorDataset

import ftkit
from ftkit.frameworks.batches import DealtBatches, OwnBatches, SharedBatches, deal
from ftkit.frameworks.prepared import Prepared


class Stream(IterableDataset[int]):
    """Has no indices."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(7))


class Rows(IterableDataset[Any]):
    """The same, for a model."""

    def __iter__(self) -> Iterator[Any]:
        return iter([(torch.rand(1),) for _ in range(6)])


class Place:
    """What the batches ask the manager: one of `of` replicas."""

    def __init__(self, rank: int, of: int) -> None:
        self.rank, self.of = rank, of
        self.settings = SimpleNamespace(min_replicas=of)
        self._engine = self

    def start_step(self) -> int:
        return 0

    def on_commit(self, hook: Callable[[], None]) -> None:
        self.commit = hook

    def on_vote(self, hook: Callable[[], None]) -> None: ...

    def on_abort(self, hook: Callable[[], None]) -> None:
        self.abort = hook

    def participating_rank(self) -> int:
        return self.rank

    def num_participants(self) -> int:
        return self.of

    def register_state_dict_fn(self, name: str, load: Any, save: Any) -> None: ...


def own(rank: int, of: int = 2, place: Place | None = None) -> SharedBatches:
    loader = DataLoader(Stream(), batch_size=None)
    found = deal(place or Place(rank, of), loader, lambda _: None, epochs=None, name="data", splits=True)  # type: ignore[arg-type]
    assert isinstance(found, SharedBatches)
    return found


def test_replicas_train_on_different_parts_of_a_stream() -> None:
    assert list(own(0)) == [0, 2, 4, 6]
    assert list(own(1)) == [1, 3, 5, 6], "the last one twice: nobody may be without a batch"


def test_who_joins_or_resumes_goes_on_where_the_others_are() -> None:
    first = own(0)
    iter(first)
    assert [next(first), next(first)] == [0, 2]
    joiner = own(1)
    iter(joiner)
    joiner.load_state_dict(first.state_dict())
    assert [*(next(joiner) for _ in range(2))] == [5, 6]
    assert list(joiner) == [1, 3, 5, 6], "the next pass"


def test_after_a_failed_step_all_go_on_from_one_place() -> None:
    """Some had begun it, and others not: they would train on the same batches from then on, or wait."""
    places = [Place(rank, 3) for rank in range(2)]
    begun, waits = (own(rank, place=place) for rank, place in enumerate(places))
    assert [next(iter(begun)), next(iter(waits))] == [0, 1]
    for place in places:
        place.commit()
    assert next(begun) == 3
    for place in places:
        place.abort()
        place.of = 2
    assert [next(begun), next(waits)] == [3, 4]


def test_a_checkpoint_from_the_end_of_a_pass_goes_on_with_the_next() -> None:
    ended = own(0)
    assert len(list(ended)) == 4
    resumed = own(0)
    resumed.load_state_dict(ended.state_dict())
    assert list(resumed) == [0, 2, 4, 6]


def whole(*, reads_ahead: bool) -> OwnBatches:
    loader = DataLoader(Stream(), batch_size=None)
    found = deal(Place(0, 1), loader, lambda _: None, epochs=None, name="data", reads_ahead=reads_ahead)  # type: ignore[arg-type]
    assert isinstance(found, OwnBatches)
    return found


@pytest.mark.parametrize("reads_ahead", [False, True])
@pytest.mark.parametrize("is_known", [False, True])
def test_who_reads_all_by_itself_ends_a_pass_with_the_others(is_known: bool, reads_ahead: bool) -> None:
    """At once if somebody knows how long one is, else from its second one on."""
    first, joiner = whole(reads_ahead=reads_ahead), whole(reads_ahead=reads_ahead)
    if is_known:
        assert len(list(first)) == 7
    iter(first)
    for _ in range(3 + reads_ahead):
        next(first)
    joiner.load_state_dict(first.state_dict())  # in the fourth step, for which a batch may be there already
    iter(joiner)
    if is_known:
        assert len(list(joiner)) == 7 - 3
    else:
        assert len(list(joiner)) == 7
        assert len(list(joiner)) == 7 - 3
    assert len(list(joiner)) == 7


def test_passes_may_differ_in_length() -> None:
    """Of a stream that grows or is filtered; nobody has joined, so nobody ends one early."""
    lengths = iter([3, 5, 2, 6])

    class Growing(IterableDataset[int]):
        def __iter__(self) -> Iterator[int]:
            return iter(range(next(lengths)))

    loader = DataLoader(Growing(), batch_size=None)
    found = deal(Place(0, 1), loader, lambda _: None, epochs=None, name="data")  # type: ignore[arg-type]
    assert [len(list(found)) for _ in range(4)] == [3, 5, 2, 6]


def order(seed: int | None = None, generator: torch.Generator | None = None) -> list[int]:
    data = TensorDataset(torch.arange(20))
    loader = DataLoader(data, batch_size=20, shuffle=True, generator=generator)
    with ftkit.Manager(alone=True) as manager:
        found = deal(manager, loader, lambda _: None, epochs=1, name="data", seed=seed)
        assert isinstance(found, DealtBatches)
        return next(iter(found))[0].tolist()


def test_the_order_follows_the_seed_of_the_framework_or_of_the_loader() -> None:
    assert order(1) == order(1) != order(2)
    assert order(generator=torch.Generator().manual_seed(1)) == order(1)


@pytest.mark.parametrize(
    ("data", "known_after"), [(TensorDataset(torch.rand(6, 1)), 3), (Rows(), 4)], ids=["indices", "none"]
)
def test_a_checkpoint_after_the_last_step_of_an_epoch_goes_on_with_the_next_epoch(
    data: Any, known_after: int
) -> None:
    """The script writes it in the body of the old one. Without indices the loop itself must have ended."""
    prepared = Prepared(alone=True)
    model = torch.nn.Linear(1, 1)
    prepared.model(model)
    optimizer = prepared.optimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    loader = prepared.loader(DataLoader(data, batch_size=2))
    saved = []
    for epoch in prepared.epochs(2):
        saved.append((epoch, prepared.state_dict()["epoch"]))
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).sum().backward()
            optimizer.step()
            saved.append((epoch, prepared.state_dict()["epoch"]))
        saved.append((epoch, prepared.state_dict()["epoch"]))
    prepared.manager.shutdown()
    assert saved == [(epoch, epoch + (i >= known_after)) for epoch in range(2) for i in range(5)]


class Hard(RandomSampler):
    """Brings some samples only."""

    def __iter__(self) -> Iterator[int]:
        return iter(range(3))


class Doubled(DataLoader[Any]):
    """Changes what torch's brings."""

    def __iter__(self) -> Any:
        return (batch * 2 for batch in super().__iter__())


@pytest.mark.parametrize(
    "make",
    [
        lambda data: DataLoader(data, sampler=Hard(data)),
        lambda data: DataLoader(data, sampler=RandomSampler(data, num_samples=5)),
        lambda data: DataLoader(data, sampler=SequentialSampler(range(5))),
        Doubled,
    ],
    ids=["sampler", "fewer at random", "the first ones", "loader"],
)
def test_a_loader_with_an_order_of_its_own_is_left_alone(make: Callable[[Any], Any]) -> None:
    with ftkit.Manager(alone=True) as manager:
        assert isinstance(deal(manager, make(range(20)), lambda _: None, epochs=1, name="data"), OwnBatches)
        plain = DataLoader(range(20), sampler=RandomSampler(range(20)))  # type: ignore[arg-type]
        assert isinstance(deal(manager, plain, lambda _: None, epochs=1, name="all"), DealtBatches)
