"""A lane yields the same batches from any cursor on, and says what is wrong with its data."""

import gzip
import itertools
import random
from functools import partial
from pathlib import Path

import datasets
import pytest
import torch
import webdataset as wds
from datasets.distributed import split_dataset_by_node
from torch.utils.data import DataLoader

from ftkit import Lanes
from ftkit.data.lanes.reader import CHECKED, POINT_EVERY, warn_once
from ftkit.data.lanes.source import laned_loader
from ftkit.errors import ConfigError, DataError, JobMismatch
from scripts.lanes import pack, stream_of, write_files
from tests.support.lanes import Counting, Rank

KINDS = pytest.mark.parametrize("kind", ["parquet", "tar"])


@pytest.fixture(autouse=True)
def warn_again():
    warn_once.cache_clear()


@KINDS
@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_a_shuffled_and_packed_stream_resumes_with_the_same_rows(tmp_path, kind, workers, caplog):
    def rank(folder, after=None):  # Each node keeps its copy under another path.
        (tmp_path / folder).mkdir()
        lanes = Lanes(stream_of(write_files(tmp_path / folder, kind, [70, 5, 50, 61])), transform=pack)
        return Rank(lanes, after=after, num_workers=workers)

    whole = rank("a").train().trained
    assert rank("b", rank("c", rank("d").train(21)).train(30)).train().trained == whole
    numbers = [token for row in whole for token in row if token >= 0]
    assert numbers != sorted(numbers) == [*range(186)]
    assert rank("e").train(5, epoch=1).trained != whole[:10]
    assert "a lane" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("steps", [3, 64, 71, 72, 400])
def test_a_lane_with_a_state_replays_a_bounded_number_of_batches(steps):
    lanes = Lanes(partial(Counting, extra=(random.getstate(), torch.ones(2))), 1)
    before = Rank(lanes).train(steps)
    Counting.reads = 0
    after = Rank(lanes, after=before).train(1)
    assert Counting.reads <= 2 * (POINT_EVERY + CHECKED + 1)
    assert after.trained == Rank(lanes).train(steps + 1).trained


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"ahead": 3}, "does not restore the same samples"),
        ({"extra": object()}, "state_dict is not used"),
        ({"extra": random.Random(0).randbytes(40_000)}, "after compression"),
    ],
)
def test_a_wrong_or_unusable_state_loses_no_sample(options, words, caplog):
    lanes = Lanes(partial(Counting, **options), 1)
    assert Rank(lanes, after=Rank(lanes).train(80)).train(5).trained == Rank(lanes).train(85).trained
    assert caplog.text.count(words) == 1


def test_an_unshuffled_stream_of_datasets_seeks_within_a_file(tmp_path):
    read = []
    stream = datasets.IterableDataset.from_parquet(write_files(tmp_path, "parquet", [320]))
    lanes = Lanes(stream.map(lambda row: read.append(row["cls"]) or row))
    before = Rank(lanes).train(150)
    read.clear()
    assert Rank(lanes, after=before).train().trained == [*range(320)]
    assert min(read) >= 250


@pytest.mark.parametrize("num_lanes", [1, 2])
def test_datasets_does_not_sleep_at_the_end_of_each_lane(tmp_path, monkeypatch, num_lanes):
    lanes = Lanes(stream_of(write_files(tmp_path, "parquet", [9, 9])), num_lanes)
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", "an error")
    assert sorted(Rank(lanes).train().trained) == [*range(18)]


def test_reshard_makes_a_lane_of_each_row_group(tmp_path):
    lanes = Lanes(stream_of(write_files(tmp_path, "parquet", [150])).reshard())
    assert lanes.num_lanes == 3
    assert sorted(Rank(lanes).train().trained) == [*range(150)]


@pytest.mark.parametrize("last", [[], [-1]], ids=["the mark differs", "only the digest differs"])
def test_a_lane_with_an_unseeded_shuffle_is_refused_before_it_repeats_a_sample(last):
    lanes = Lanes(lambda *_: [*random.Random().sample(range(999), 39), *last, *range(999, 1020)], 1)
    rank = Rank(lanes, after=Rank(lanes).train(20 if last else 19))
    before = len(rank.trained)
    with pytest.raises(ConfigError, match="lane 0 of 1 yields other samples than it did for its previous"):
        rank.train(1)
    assert len(rank.trained) == before


def endless(lanes):
    while True:
        yield from ({"cls": lane} for lane in lanes)


@pytest.mark.parametrize("kind", ["function", "generator", "files"])
def test_a_lane_that_may_be_endless_lets_the_others_have_their_turn(tmp_path, monkeypatch, kind):
    """Files end, and to open all of them at once would take a shuffle buffer for each."""
    monkeypatch.setattr("ftkit.data.lanes.source._LONG", 5)
    source = {
        "function": lambda: lambda lane, _: endless([lane]),
        "generator": lambda: datasets.IterableDataset.from_generator(
            endless, gen_kwargs={"lanes": [0, 1, 2]}
        ),
        "files": lambda: datasets.IterableDataset.from_parquet(write_files(tmp_path, "parquet", [20] * 3)),
    }[kind]()
    trained = Rank(Lanes(source, 3, interleave=False), 1).train(14).trained
    if kind == "files":
        assert trained == [*range(14)]
    else:
        assert sorted(trained[5:]) == sorted([0, 1, 2] * 3)
        assert len(set(trained[:5])) == 1


def shuffled(lane, num_lanes):
    left = [*range(lane, 90, num_lanes)]
    while left:
        yield left.pop(random.randrange(len(left)))


def test_a_resume_may_change_the_batch_size_and_leaves_the_scripts_generators_alone():
    lanes, states = Lanes(shuffled, 2), (random.getstate(), torch.get_rng_state().tolist())
    assert sorted(Rank(lanes, 7, after=Rank(lanes, 3).train(19)).train().trained) == [*range(90)]
    assert states == (random.getstate(), torch.get_rng_state().tolist())


@pytest.mark.parametrize("lengths", [*itertools.permutations([0, 1, 5])])
def test_the_last_batch_is_known_although_later_lanes_have_none(lengths):
    lanes = Lanes(lambda lane, _: range(lengths[lane]), 3, interleave=False)
    assert Rank(lanes, drop_last=True).train().trained == [0, 1, 2, 3]


def test_resampled_archives_repeat_in_whole_passes(tmp_path):
    stream = wds.DataPipeline(
        wds.ResampledShards(write_files(tmp_path, "tar", [4, 6, 8])),
        wds.split_by_worker,
        wds.tarfile_to_samples(handler=wds.reraise_exception),
        wds.detshuffle(5),
        wds.decode(),
    )
    found = Rank(Lanes(stream), after=Rank(Lanes(stream)).train(12)).train(6).trained
    assert found[:18] != found[18:]
    assert sorted(found[:18]) == sorted(found[18:]) == [*range(18)]


DAMAGE = {
    "cut in a sample": lambda data: data[: 9 * 1024 + 513],
    "cut between samples": lambda data: data[: 9 * 1024],
    "bad header": lambda data: data[: 9 * 1024] + b"x" * 512 + data[9 * 1024 + 512 :],
    "zeros": lambda data: data[: 9 * 1024] + bytes(4096) + data[13 * 1024 :],
    "bad sample": lambda data: data[: 9 * 1024 + 512] + b"x" + data[9 * 1024 + 513 :],
    "parquet": lambda data: data[:-20],
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_damaged_file_is_named_and_no_sample_is_lost(tmp_path, damage, workers):
    paths = write_files(tmp_path, "parquet" if damage == "parquet" else "tar", [20, 20, 20])
    lanes = Lanes(stream_of(paths) if damage == "parquet" else wds.WebDataset(paths, shardshuffle=0).decode())
    file = Path(paths[1])
    intact = file.read_bytes()
    file.write_bytes(DAMAGE[damage](intact))
    rank = Rank(lanes, num_workers=workers)
    with pytest.raises(DataError, match=rf"^lane \d of 3 \({file.name}\) cannot be read"):
        rank.train()
    file.write_bytes(intact)
    assert sorted(Rank(lanes, after=rank).train().trained) == [*range(60)]


def test_the_streams_handler_skips_only_the_bad_sample_of_a_compressed_archive(tmp_path):
    data = Path(*write_files(tmp_path, "tar", [20])).read_bytes()
    for name in ("a.tar.gz", "unnamed"):
        (tmp_path / name).write_bytes(gzip.compress(DAMAGE["bad sample"](data)))
        stream = wds.WebDataset(str(tmp_path / name), shardshuffle=0).decode(handler=wds.ignore_and_continue)
        assert Rank(Lanes(stream)).train().trained == [*range(9), *range(10, 20)]


@pytest.mark.slow
@pytest.mark.extended
def test_lanes_reach_workers_that_are_not_forked(tmp_path):
    lanes = Lanes(stream_of(write_files(tmp_path, "tar", [9, 4])))
    assert (
        Rank(lanes, num_workers=1, multiprocessing_context="spawn").train().trained
        == Rank(lanes).train().trained
    )


def test_a_lane_that_has_become_shorter_than_its_cursor_is_an_error():
    before = Rank(Lanes(lambda *_: range(50), 1)).train(20)
    with pytest.raises(DataError, match=r"(?s)after 30 samples.*up to sample 40"):
        Rank(Lanes(lambda *_: range(30), 1), after=before).train()


def test_a_cursor_is_refused_for_other_lanes(tmp_path):
    stream = datasets.IterableDataset.from_parquet(write_files(tmp_path, "parquet", [9, 9]))
    paths = write_files(tmp_path, "tar", [9, 9])
    for first, second in [
        (Lanes(stream.shuffle()), Lanes(stream.shuffle())),
        (Lanes(stream_of(paths)), Lanes(stream_of(paths[::-1]))),
        (Lanes(shuffled, 2), Lanes(shuffled, 3)),
    ]:
        before = Rank(first).train(1)
        with pytest.raises(JobMismatch, match="a fixed seed"):
            Rank(second, after=before).train()


def test_what_cannot_be_divided_is_refused_at_setup(tmp_path):
    stream, archives = (stream_of(write_files(tmp_path, kind, [9, 9])) for kind in ("parquet", "tar"))
    with pytest.raises(ConfigError, match="stages of WebLoader"):
        laned_loader(wds.WebLoader(Lanes(archives)).shuffle(5))
    with pytest.raises(ConfigError, match="through another object"):
        laned_loader(DataLoader(Lanes(archives) + Lanes(stream), num_workers=1))
    for words, *arguments in [
        ("positive integer; got None", shuffled),
        ("at most 2", stream, 3),
        ("type list", [1, 2], 2),
        ("skip", stream.skip(3).map(dict)),
        ("repeat=True", stream.repeat(None)),
        ("split_dataset_by_node", split_dataset_by_node(stream, 0, 2)),
        ("slice", archives.slice(5)),
        ("with_epoch", archives.with_epoch(5)),
    ]:
        with pytest.raises(ConfigError, match=words):
            Lanes(*arguments)


@pytest.mark.slow
@KINDS
def test_torchs_own_workers_read_all_lanes_once_for_an_evaluation(tmp_path, kind):
    loader = DataLoader(Lanes(stream_of(write_files(tmp_path, kind, [9, 4, 7]))), None, num_workers=2)
    assert sorted(sample["cls"] for sample in loader) == [*range(20)]
