"""A stream that has changed since a checkpoint continues exactly or is refused."""

import json
import random
import threading

import datasets
import msgspec
import pytest
import webdataset as wds
from torch.utils.data import DataLoader

from ftkit import Lanes
from ftkit.data.lanes.table import LaneTable
from ftkit.errors import ConfigError, JobMismatch
from scripts.lanes import write_files
from tests.data.jobs import Script
from tests.support.lanes import Rank


def rows(files):
    for file in files:
        yield from ({"cls": 1000 * file + at} for at in range(200))


def source(*files):
    return datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": [*files]})


def mixture(share, first=None):
    sources = [source(0, 1) if first is None else first, source(2, 3)]
    return datasets.interleave_datasets(
        sources, [share, 1 - share], 2, stopping_strategy="all_exhausted_without_replacement"
    )


@pytest.mark.parametrize("steps", [10, 80])
@pytest.mark.parametrize("shuffles", [False, True])
def test_each_source_continues_under_new_probabilities(steps, shuffles):
    def lanes(share):
        return Lanes(mixture(share).shuffle(0, buffer_size=8) if shuffles else mixture(share))

    before = Rank(lanes(0.5)).train(steps)
    edited = Rank(lanes(0.95), after=before, resumes=True).train(25)
    assert sum(sample < 2000 for sample in edited.trained[-40:]) > 32
    again = Rank(lanes(0.3), after=Rank(lanes(0.95), after=edited).train(5), resumes=True).train()
    assert sorted(again.trained) == [row["cls"] for row in rows(range(4))]


@pytest.mark.parametrize("steps", [10, 80])
def test_a_new_filter_that_keeps_the_trained_samples_continues(steps):
    before = Rank(Lanes(source(0))).train(steps)
    after = Rank(Lanes(source(0).filter(lambda row: row["cls"] != 190)), after=before, resumes=True)
    assert after.train().trained == [*range(190), *range(191, 200)]


EDITS = {
    "filter": lambda: source(0, 1).filter(lambda row: row["cls"] != 3),
    "strong filter": lambda: source(0, 1).filter(lambda row: row["cls"] % 50 == 0),
    "more shards without names": lambda: source(0, 1, 2),
    "other files": lambda: source(4, 5),
}


@pytest.mark.parametrize("steps", [3, 80])
@pytest.mark.parametrize("edit", EDITS)
def test_other_data_is_refused_until_the_revision_rises(edit, steps):
    before = Rank(Lanes(source(0, 1))).train(steps)
    with pytest.raises(JobMismatch, match=r"the stream has changed.*revision"):
        Rank(Lanes(EDITS[edit]()), after=before, resumes=True).train(1)
    revised = Rank(Lanes(EDITS[edit](), revision=1), after=before, resumes=True).train(2)
    found = Rank(Lanes(EDITS[edit](), revision=1), after=revised, resumes=True).train().trained
    assert found[2 * steps :] == [row["cls"] for row in EDITS[edit]()]


def named_rows(files):
    return ({"cls": 100 * int(file) + at} for file in files for at in range(9))


def named(*files):
    return datasets.IterableDataset.from_generator(named_rows, gen_kwargs={"files": [*map(str, files)]})


@pytest.mark.parametrize("steps", [2, 12, 22])
@pytest.mark.parametrize("kind", ["files", "mixture", "shuffled archives"])
def test_appended_files_continue_the_epoch(tmp_path, kind, steps):
    paths = write_files(tmp_path, "tar", [10] * 9)

    def lanes(number):
        if kind == "files":
            return Lanes(named(*range(number)))
        if kind == "mixture":
            sources = [named(*range(number)), named(*range(10, 10 + number))]
            strategy = "all_exhausted_without_replacement"
            return Lanes(datasets.interleave_datasets(sources, [0.5, 0.5], 2, stopping_strategy=strategy))
        return Lanes(wds.WebDataset(paths[:number], shardshuffle=9, empty_check=False).decode())

    grown = Rank(lanes(7), after=Rank(lanes(5)).train(steps), resumes=True).train(4)
    found = Rank(lanes(9), after=grown, resumes=True).train().trained
    assert sorted(found) == sorted(Rank(lanes(9)).train().trained)


def test_an_endless_stream_reads_appended_files_in_its_current_pass():
    before = Rank(Lanes(named(0, 1), repeat=True), size=9).train(3)
    after = Rank(Lanes(named(0, 1, 2), repeat=True), size=9, after=before, resumes=True).train(7)
    files = [sample // 100 for sample in after.trained[::9]]
    assert [files.count(file) for file in range(3)] in ([4, 4, 2], [4, 3, 3])
    assert set(files[3:]) == {0, 1, 2}


@pytest.mark.parametrize("files", [(0, 1, 2, 9, 3, 4), (0, 1, 2, 3, 8, 9), (0, 1, 2, 3)])
def test_files_that_are_inserted_replaced_or_removed_are_refused(files):
    before = Rank(Lanes(named(0, 1, 2, 3, 4))).train(2)
    with pytest.raises(JobMismatch, match="revision"):
        Rank(Lanes(named(*files)), after=before, resumes=True).train(1)


@pytest.mark.parametrize("steps", [10, 80])
def test_a_released_cursor_without_a_mark_is_checked_by_its_point(steps):
    before = Rank(Lanes(source(0))).train(steps)
    tables = msgspec.json.decode(before.source.save(), type=dict[int, LaneTable])
    tables[0].cursors = {
        key: msgspec.structs.replace(one, mark=(0, 0)) for key, one in tables[0].cursors.items()
    }
    before.source.load(msgspec.json.encode(tables).decode())
    assert Rank(Lanes(source(0)), after=before, resumes=True).train().trained == [*range(200)]
    with pytest.raises(JobMismatch, match="the data has changed"):
        Rank(Lanes(source(4)), after=before, resumes=True).train(1)


def test_datasets_is_unchanged_outside_of_a_lanes_read():
    library = datasets.iterable_dataset
    Rank(Lanes(mixture(0.5))).train(2)
    assert library.concurrent.__name__ == "concurrent"
    assert (
        library.RandomlyCyclingMultiSourcesExamplesIterable._get_indices_iterator.__module__
        == library.__name__
    )


def test_a_job_checks_the_lanes_of_its_checkpoint(tmp_path):
    def run(first, stop=None, **options):
        lanes = Lanes(lambda *_: range(first, 20), 1, **options)
        return Script(DataLoader(lanes, 2), stop=stop, checkpoint_dir=str(tmp_path)).run(1)

    run(0, stop=3)
    with pytest.raises(JobMismatch, match="lane 0 of 1 now has other samples before its position 6"):
        run(1)
    assert run(1, revision=1) == [*range(1, 20)]


@pytest.mark.parametrize("has_keys", [False, True])
def test_unseeded_augmentation_is_not_taken_for_a_change(has_keys):
    """Without keys, it looks like an unseeded shuffle, so the error asks for seeds or keys."""

    def augmented(*_):
        for at in range(40):
            yield {"cls": at + random.Random().random() / 2} | ({"__key__": str(at)} if has_keys else {})

    rank = Rank(Lanes(augmented, 1), after=Rank(Lanes(augmented, 1)).train(9), resumes=True)
    if has_keys:
        assert [*map(int, rank.train().trained)] == [*range(40)]
    else:
        with pytest.raises(ConfigError, match=r"seed its own generators.*'__key__'"):
            rank.train()


@pytest.mark.slow
@pytest.mark.parametrize("mixes", [False, True])
def test_a_random_filter_before_a_mixture_or_a_shuffle_is_reproducible(mixes):
    threads = set()

    def keeps(_):
        threads.add(threading.current_thread())
        return random.random() < 0.5

    stream = source(0, 1).filter(keeps)
    lanes = Lanes(mixture(0.5, stream) if mixes else stream.shuffle(0, buffer_size=8), 1)
    threads.clear()
    assert (
        Rank(lanes, after=Rank(lanes).train(40), resumes=True).train().trained == Rank(lanes).train().trained
    )
    assert threads == {threading.current_thread()}


def test_a_concatenation_is_split_once_into_the_librarys_shards(monkeypatch):
    stream = datasets.concatenate_datasets([source(*range(37)), mixture(0.5), source(50)]).map(dict)
    expected = [[*stream.shard(13, lane, contiguous=False)] for lane in (0, 11)]
    lanes, split, sizes = Lanes(stream, 13), datasets.iterable_dataset._split_gen_kwargs, []
    monkeypatch.setattr(
        datasets.iterable_dataset,
        "_split_gen_kwargs",
        lambda kwargs, max_num_jobs: sizes.append(max_num_jobs) or split(kwargs, max_num_jobs),
    )
    assert [[*lanes._division.open(lane, 13)] for lane in (0, 11)] == expected
    assert max(sizes) == 1


@pytest.mark.parametrize("kind", ["json", "csv", "text", "parquet", "webdataset"])
def test_the_file_of_a_lane_is_named_in_every_format(tmp_path, kind):
    if kind in ("parquet", "webdataset"):
        paths = write_files(tmp_path, "tar" if kind == "webdataset" else kind, [9, 9])
    else:
        paths = [str(tmp_path / f"part {number}.{kind}") for number in range(2)]
        for path in paths:
            (tmp_path / path).write_text(json.dumps({"a": 1}) + "\n")
    builder = datasets.load_dataset_builder(kind, data_files=paths, cache_dir=str(tmp_path / "cache"))
    name = Lanes(builder.as_streaming_dataset("train")).name_of(1)
    assert name == f"lane 1 of 2 ({paths[1].rpartition('/')[2]})"
