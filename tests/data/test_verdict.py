"""Readings of real loaders give the right verdict where the wrong one is tempting, and leave no trace."""

import logging
import random

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, WeightedRandomSampler

from ftkit.data.discovery import probe, undo
from ftkit.data.discovery.verdict import DataKind, Reading, judge, judge_once

SIZE = 64
COMMON, SHARES, UNKNOWN = DataKind


class Computed:
    def __init__(self, sample):
        self.sample = sample

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return self.sample(index)


def computed(sample):
    return lambda rank: DataLoader(Computed(lambda index: sample(rank, index)), 4)


def sampled(sampler):
    return lambda rank: DataLoader(range(SIZE), 4, sampler=sampler(rank))


def with_own_generator(rank):
    dataset = Computed(lambda index: index + dataset.generator.random())
    dataset.generator = np.random.default_rng(rank)
    return DataLoader(dataset, 4)


noise = random.SystemRandom().random
LOADERS = {
    "an augmentation with the rank's seed": (COMMON, computed(lambda _, i: i + torch.rand(3))),
    "an augmentation with its own generator": (COMMON, with_own_generator),
    "an unseeded augmentation with labels": (COMMON, computed(lambda _, i: (noise(), i))),
    "files in other folders": (COMMON, computed(lambda rank, i: f"/disk{rank}/{i}.jpg")),
    "a damaged first sample": (COMMON, computed(lambda _, i: 1 / i)),
    "a training split of one half": (COMMON, sampled(lambda _: SubsetRandomSampler(range(SIZE // 2)))),
    "shares with a constant mask": (SHARES, computed(lambda rank, i: (2 * i + rank, torch.ones(3)))),
    "shares with an unseeded augmentation": (SHARES, computed(lambda rank, i: (noise(), 2 * i + rank))),
    "shares that begin alike": (SHARES, computed(lambda rank, i: i + 100 * rank * (i > 20))),
    "overlapping shares": (SHARES, sampled(lambda rank: [i // 3 for i in range(rank, SIZE, 2)])),
    "shares with equal labels": (UNKNOWN, computed(lambda rank, i: (2 * i + rank, i // 8))),
    "noise with a constant label": (UNKNOWN, computed(lambda *_: (noise(), 0))),
    "samples that cannot be loaded": (UNKNOWN, computed(lambda *_: 1 / 0)),
    "all data in the rank's order": (UNKNOWN, sampled(lambda r: random.Random(r).sample(range(SIZE), SIZE))),
    "a random half": (UNKNOWN, sampled(lambda _: WeightedRandomSampler([1] * SIZE, SIZE // 2))),
}


def verdict_on(create):
    loaders = [create(rank) for rank in range(2)]

    def read(rank, is_seeded):
        torch.manual_seed(rank)
        return probe.read(loaders[rank], is_seeded=is_seeded)

    return judge(lambda is_seeded: [read(rank, is_seeded) for rank in range(2)])


@pytest.mark.parametrize("name", LOADERS)
def test_the_verdict_follows_the_samples_and_not_their_noise(name):
    kind, create = LOADERS[name]
    verdict = verdict_on(create)
    assert (verdict.kind, verdict.may_differ) == (kind, False), verdict


def test_draws_with_replacement_are_common_but_cover_less_than_the_scripts_own():
    verdict = verdict_on(sampled(lambda _: WeightedRandomSampler([1] * SIZE, SIZE)))
    assert (verdict.kind, verdict.may_differ) == (COMMON, True)


@pytest.mark.parametrize(("other", "kind"), [([1, 2, 3], COMMON), ([4, 5, 6], SHARES), ([3, 5, 1], UNKNOWN)])
def test_an_iterator_is_a_share_only_if_no_sample_is_on_two_ranks(other, kind):
    assert judge_once([Reading(probe.fields_of([batch])) for batch in ([1, 2, 3], other)]).kind is kind


class Picture:
    def __init__(self, value):
        self.pixels = np.full((2, 2), value)

    @property
    def __array_interface__(self):
        return self.pixels.__array_interface__


@pytest.mark.parametrize(
    "batch",
    [
        lambda x: torch.tensor([[0.0] * 999 + [x]], dtype=torch.bfloat16),
        lambda x: (torch.eye(2).to_sparse(), {"label": np.int64(x)}),
        lambda x: np.array([{"text": f"a{x}"}, None]),
        lambda x: [Picture(x), "name"],
    ],
)
def test_a_reading_shows_one_changed_value_in_any_kind_of_batch(batch):
    assert probe.fields_of([batch(1)]) == probe.fields_of([batch(1)]) != probe.fields_of([batch(2)])


class Changing(IterableDataset):
    passes = 0

    def __init__(self):
        self.items = [*range(SIZE)]
        self.offsets = np.arange(SIZE)
        self.generator = random.Random(5)
        self.seed = 9
        self.names = np.array(["cat", "horse"])

    def __iter__(self):
        self.passes += 1
        self.generator.shuffle(self.items)
        np.random.default_rng(self.seed + self.passes).shuffle(self.offsets)
        return iter(self.offsets * 100 + self.items + torch.rand(()).item())


def test_a_reading_changes_no_later_batch():
    found = []
    for readings in ([], [False, True]):
        torch.manual_seed(3)
        loader = DataLoader(Changing(), 4)
        assert all(probe.read(loader, is_seeded=is_seeded).fields for is_seeded in readings)
        found.append(torch.cat([*loader]).tolist())
    assert found[0] == found[1]


def test_a_stream_that_a_reading_would_use_up_is_recognized():
    stream = Changing()
    assert undo.can_repeat(DataLoader(stream))
    stream.items = iter(stream.items)
    assert not undo.can_repeat(DataLoader(stream))
    assert not undo.can_repeat(DataLoader(range(SIZE), sampler=stream.items))


PASSES = 0
ORDER = [*range(SIZE)]
SHUFFLER = random.Random(0)
SOURCE = iter(range(SIZE))


class Calling(IterableDataset):
    def __init__(self, function):
        self.function = function

    def __iter__(self):
        return iter(self.function())


def test_a_reading_leaves_the_objects_in_outer_variables_as_they_were():
    seen = []

    class Stream(IterableDataset):
        def __iter__(self):
            seen.append(1)
            SHUFFLER.shuffle(ORDER)
            return iter(ORDER)

    loader = DataLoader(Stream(), 4)
    assert undo.can_repeat(loader)
    assert probe.read(loader, is_seeded=True).fields
    assert (seen, ORDER) == ([], [*range(SIZE)])
    assert SHUFFLER.getstate() == random.Random(0).getstate()


def test_a_stream_or_a_sampler_that_assigns_an_outer_variable_is_not_read_for_a_trial():
    calls = 0

    def count_passes():
        global PASSES
        PASSES += 1
        return ORDER

    def count_calls():
        nonlocal calls
        calls += 1
        return ORDER

    for function in (count_passes, count_calls):
        assert not undo.can_repeat(DataLoader(Calling(function)))
        assert not undo.can_repeat(DataLoader(range(SIZE), sampler=Calling(function)))
    assert undo.can_repeat(DataLoader(Calling(lambda: range(PASSES, SIZE + calls))))


def test_an_iterator_in_an_outer_variable_is_not_read_for_a_trial():
    items, iterator = range(SIZE), iter(range(SIZE))
    assert undo.can_repeat(Calling(lambda: items))
    assert not undo.can_repeat(Calling(lambda: iterator))
    assert not undo.can_repeat(Calling(lambda: (next(SOURCE) for _ in items)))


INSTALLED = {
    "a global number": "at = 0\ndef take():\n    global at\n    at += 1\n    return at - 1",
    "a global list": "left = [*range(99)]\ndef take():\n    return left.pop(0)",
    "a global iterator": "source = iter(range(99))\ndef take():\n    return next(source)",
    "a closure": "def make(n):\n def f():\n  nonlocal n\n  n += 1\n  return n\n return f\ntake = make(-1)",
    "a helper's global": "left = [*range(99)]\npop = lambda: left.pop(0)\ntake = lambda: pop()",
}
STREAM = """
class Stream(IterableDataset):
    def __iter__(self):
        return (take() for _ in range(SIZE))
"""


def stream_in(folder, source):
    scope = {"__name__": "reader", "IterableDataset": IterableDataset, "SIZE": SIZE}
    exec(compile(source + STREAM, f"{folder}/reader.py", "exec"), scope)
    return DataLoader(scope["Stream"](), 4)


@pytest.mark.parametrize("folder", ["/project", "/venv/lib/site-packages", "/usr/lib/python3/dist-packages"])
@pytest.mark.parametrize("position", INSTALLED)
def test_no_trial_uses_up_a_streams_first_samples_wherever_it_is_installed(position, folder):
    loader = stream_in(folder, INSTALLED[position])
    if undo.can_repeat(loader):
        assert probe.read(loader, is_seeded=True).fields
    assert next(iter(loader)).tolist() == [0, 1, 2, 3]


def test_an_installed_stream_without_outer_state_is_still_read_for_a_trial():
    source = "import random\ndef take():\n    return random.randrange(SIZE)"
    assert undo.can_repeat(stream_in("/venv/lib/site-packages", source))


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_the_verdict_names_the_exception_of_a_dataset_that_cannot_be_loaded(num_workers, tmp_path, caplog):
    """The error would otherwise only ask for `divided`, and hide a wrong path."""
    dataset = Computed(lambda _: (tmp_path / "absent.jpg").read_bytes())
    with caplog.at_level(logging.INFO, "ftkit"):
        verdict = verdict_on(lambda _: DataLoader(dataset, 4, num_workers=num_workers))
    assert verdict.kind is UNKNOWN
    assert "FileNotFoundError" in verdict.evidence
    assert "absent.jpg" in verdict.evidence
    assert "absent.jpg" in caplog.text


def test_an_array_that_is_too_large_to_copy_prevents_a_trial(monkeypatch):
    monkeypatch.setattr(undo, "MOST_BYTES", SIZE)
    stream = Changing()
    assert not undo.can_repeat(DataLoader(stream))
    stream.offsets = torch.arange(SIZE)
    assert not undo.can_repeat(DataLoader(stream))
    assert undo.can_repeat(DataLoader(stream.offsets, shuffle=True))
