"""A loader whose parts keep their own position resumes at the job's position."""

from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch.utils.data import ChainDataset, DataLoader, Sampler

from ftkit.data.positions import OwnPositions, parts_of
from ftkit.errors import ConfigError
from ftkit.migrations import BATCHES
from tests.data.jobs import Script
from tests.support.seeking import Seeking


@pytest.mark.parametrize("way", ["object", "methods", "functions", "nested"])
def test_a_stream_in_the_state_does_not_seek_twice(tmp_path, way):
    seen = []
    for stop in (2, None):
        stream = Seeking()
        loader = DataLoader(ChainDataset([stream]) if way == "nested" else stream, 2)
        script = Script(loader, stop=stop, checkpoint_dir=tmp_path)
        if way in ("object", "nested"):
            script.manager.register_state({"stream": stream})
        else:
            load = stream.load_state_dict if way == "methods" else lambda s, to=stream: to.load_state_dict(s)
            script.manager.register_state_dict_fn("stream", load, stream.state_dict)
        seen += script.run()
    assert seen == [*range(12)] * 2


class Mixture(Seeking):
    """Its state is a setting of the script, which reading does not change."""

    def state_dict(self):
        return {"at": self.start}


@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize(("kind", "first"), [(Mixture, 2), (Seeking, 0)])
def test_only_a_state_that_reading_does_not_change_is_loaded(tmp_path, monkeypatch, kind, first, is_released):
    if is_released:
        load = OwnPositions.load
        monkeypatch.setattr(OwnPositions, "load", lambda self, _: load(self, BATCHES.read({}, None)))
    seen = []
    for stop, start in ((2, first), (None, 0)):
        stream = kind()
        stream.start = start
        seen += Script(DataLoader(stream, 2), stop=stop, state={"a": stream}, checkpoint_dir=tmp_path).run()
    assert seen == [*range(first, 12)] * 2


def test_a_sampler_in_the_state_does_not_seek_twice(tmp_path):
    class Resumable(Sampler):
        start = at = 0
        state_dict, load_state_dict, __iter__ = Seeking.state_dict, Seeking.load_state_dict, Seeking.__iter__

    seen = []
    for stop in (2, None):
        loader = DataLoader(range(12), 2, sampler=Resumable())
        seen += Script(loader, stop=stop, state={"a": loader.sampler}, checkpoint_dir=tmp_path).run()
    assert seen == [*range(12)] * 2


@pytest.mark.parametrize("loads", [False, True])
def test_a_position_that_the_script_loads_from_its_own_file_is_refused(tmp_path, loads):
    saved, stream = Seeking(), Seeking()
    Script(DataLoader(saved, 2), stop=2, checkpoint_dir=tmp_path).run()
    stream.start = stream.at = saved.at * loads
    with pytest.raises(ConfigError, match="data would be skipped") if loads else nullcontext():
        Script(DataLoader(stream, 2), checkpoint_dir=tmp_path).run()


@pytest.mark.parametrize("is_read", [False, True])
def test_a_stream_that_ftkit_itself_has_changed_does_not_look_loaded(is_read):
    """ftkit reads past missed epochs, and under Lightning it sends a dataset's attributes."""
    streams = Seeking(), Seeking()
    source, joiner = (OwnPositions(DataLoader(one), "data") for one in streams)
    with source.opening():
        list(streams[0])
    joiner.load(source.state_dict())
    if is_read:
        joiner.before_reading()
        list(streams[1])
    else:
        with joiner.not_loading():
            streams[1].at = streams[0].at
    with joiner.opening():
        assert joiner.found


def test_a_stream_that_a_new_epoch_has_reset_does_not_make_a_new_stream_look_loaded():
    stream = Seeking()
    source, joiner = (OwnPositions(DataLoader(one), "data") for one in (stream, Seeking()))
    with source.opening():
        list(stream)
    with source.opening():
        stream.at = 0
    joiner.load(source.state_dict())
    with joiner.opening():
        assert joiner.found


def test_a_position_that_changes_late_in_the_epoch_is_found():
    stream = Seeking()
    positions = OwnPositions(DataLoader(stream), "data")
    with positions.watching(0):
        pass
    with positions.watching(10**6):
        next(iter(stream))
    assert positions.found == [0]


class Counting(Seeking):
    """Keeps its position in the middle of a large array, where the array's text does not show it."""

    def __init__(self, zeros=np.zeros):
        self.counts = zeros(5000)

    def state_dict(self):
        return {"counts": self.counts}

    def load_state_dict(self, state):
        self.counts = state["counts"]


@pytest.mark.parametrize("zeros", [np.zeros, torch.zeros])
def test_a_position_is_found_in_a_large_array_of_the_last_of_many_streams(zeros):
    streams = [*(Seeking() for _ in range(300)), Counting(zeros)]
    positions = OwnPositions(DataLoader(ChainDataset(streams)), "data")
    with positions.watching(0):
        streams[-1].counts[2500] += 1
    assert positions.found == [300]


@pytest.mark.parametrize("moves", [False, True])
def test_a_large_state_that_changes_only_late_in_the_epoch_is_refused(moves):
    stream = Counting()
    positions = OwnPositions(DataLoader(stream), "data")
    with positions.opening():
        pass
    with positions.watching(10**6):
        stream.counts[0] += moves
    with pytest.raises(ConfigError, match="skip data") if moves else nullcontext(), positions.not_loading():
        positions.load(positions.state_dict())
        stream.load_state_dict(stream.state_dict())


def test_the_search_for_a_loaders_parts_loads_no_sample_of_a_list_of_files():
    class Images(list):
        def __getitem__(self, index):
            pytest.fail(f"the sample {index} was loaded")

    loader = DataLoader(Images(["a.png", "b.png"]))
    assert loader.sampler in parts_of(loader)
