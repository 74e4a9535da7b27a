"""Divide the streams of Hugging Face `datasets` and of WebDataset, and make their lanes reproducible.

This module uses undocumented parts of both libraries (invariant H7), and imports neither.
"""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import pairwise
from typing import Any, NamedTuple

from ftkit.data.lanes.archives import checked
from ftkit.errors import ConfigError
from ftkit.runtime.features.library_check import note_divided

_SPLITTERS = ("split_by_node", "single_node_only", "split_by_worker", "check_empty")
"""The stages of WebDataset that divide the archives or check that division. Lanes replace them."""
_SHUFFLES = ("_shuffle", "detshuffle")
_THREADS = "InterleavedShardsExamplesIterable"
_BUFFER = "BufferShuffledExamplesIterable"


class Division(NamedTuple):
    """How a source is divided."""

    open: Callable[[int, int], Iterable[object]]
    num_shards: int | None = None
    shuffles: bool = True
    repeats: bool = False
    order: object = None
    """A value that differs between two processes whose shards are in different orders."""


def _is(stream: object, module: str, name: str) -> bool:
    return isinstance(stream, getattr(sys.modules.get(module), name, ()))


def _name(stage: Any) -> str:
    """Return the name of a stage's function or class."""
    return getattr(getattr(stage, "f", stage), "__name__", type(stage).__name__)


def _stages(stream: Any) -> Iterator[Any]:
    """Yield the stages of a stream of `datasets`."""
    yield stream
    fields = getattr(stream, "__dict__", {})
    for inner in (fields.get("_ex_iterable"), fields.get("ex_iterable"), *fields.get("ex_iterables", ())):
        yield from () if inner is None else _stages(inner)


def _refuse(is_used: object, what: str, advice: str) -> None:
    if is_used:
        raise ConfigError(f"ftkit.Lanes cannot divide {what}; {advice} (docs/data.md)")


def divide(source: Any) -> Division:
    """Return the division of a library's stream or of the user's function."""
    advice = "pass a function from (lane, num_lanes) to the samples of that lane"
    if _is(source, "datasets", "IterableDataset"):
        stages = [*_stages(source)]
        cuts = {*map(_name, stages)} & {"SkipExamplesIterable", "TakeExamplesIterable"}
        _refuse(cuts, "a stream with skip() or take(), which would select other samples", "use filter()")
        _refuse(source._distributed, "a stream that is divided already", "remove split_dataset_by_node")
        is_endless = any(getattr(stage, "num_times", 1) is None for stage in stages)
        _refuse(is_endless, "a stream with repeat(None)", "pass repeat=True instead")
        seeds = [copy.deepcopy(stage.generator).random() for stage in stages if hasattr(stage, "generator")]
        order = source.num_shards, seeds
        return Division(partial(_shard, source), source.num_shards, bool(seeds), order=order)
    if _is(source, "webdataset", "DataPipeline"):
        first = source.pipeline[0]
        resamples = _name(first).startswith("ResampledShard")
        _refuse(not (resamples or _name(first) == "SimpleShardList"), f"a pipeline of {_name(first)}", advice)
        is_cut = source.nsamples > 0 or 1 < source.repetitions < sys.maxsize
        is_cut |= getattr(first, "nshards", sys.maxsize) < sys.maxsize or "islice" in map(
            _name, source.pipeline
        )
        _refuse(is_cut, "a pipeline with with_epoch, slice, repeat(n) or nshards", "limit the steps instead")
        shuffles = first.seed is not None or any(_name(stage) in _SHUFFLES for stage in source.pipeline)
        note_divided(first)
        ranks = sorted(range(len(first.urls)), key=first.urls.__getitem__)
        repeats = resamples or source.repetitions > 1
        return Division(partial(_archives, source), len(first.urls), shuffles, repeats, ranks)
    _refuse(not callable(source), f"an object of type {type(source).__name__}", advice)
    return Division(source)


def _shard(stream: Any, lane: int, num_lanes: int) -> Any:
    return stream.shard(num_lanes, lane, contiguous=False)


def _archives(stream: Any, lane: int, num_lanes: int) -> Any:
    library = sys.modules["webdataset"]
    urls = stream.pipeline[0].urls[lane::num_lanes]
    return library.DataPipeline(library.SimpleShardList(urls), *stream.pipeline[1:])


def reproducible(stream: Any, epoch: int, seed: int) -> Any:
    """Return a lane that yields the same samples in every process, and other orders in other epochs."""
    if _is(stream, "webdataset", "DataPipeline"):
        stream = copy.copy(stream)
        stages = [new for stage in stream.pipeline for new in _replacements(stage, seed)]
        stream.pipeline = stages[:1]
        for opener, stage in pairwise(stages):
            stream.pipeline += [partial(checked, opener)] * (_name(stage) == "tar_file_expander") + [stage]
    elif _is(stream, "datasets", "IterableDataset"):
        for stage in _stages(stream):
            # After reading in threads, `datasets` sleeps for seconds. That would stall the job once per lane.
            stage._sleep_on_threads_shutdown = False
            if _name(stage) == _BUFFER and _name(stage.ex_iterable) == _THREADS and stage.num_shards == 1:
                stage.ex_iterable = stage.ex_iterable.ex_iterable  # A thread would race with the seeding.
        # The epoch shifts the seeds. With equal seeds, all ranks would draw from one source of a mixture.
        stream.set_epoch(seed if any(hasattr(stage, "generator") for stage in _stages(stream)) else epoch)
        if _BUFFER in map(_name, _stages(stream)):
            return iter(stream)  # This hides `state_dict`, which leaves out the shuffle buffer.
    elif hasattr(stream, "set_epoch"):
        stream.set_epoch(epoch)
    return stream


def _replacements(stage: Any, seed: int) -> list[Any]:
    """Return the stages that replace one stage of WebDataset, whose shuffles take seeds from the clock."""
    name = _name(stage)
    if name == "_shuffle":
        return [type(stage)(stage.f, *stage.args[:2], **stage.kw | {"rng": None, "seed": seed})]
    if name == "detshuffle":
        return [type(stage)(stage.bufsize, stage.initial, seed)]
    if name == "tarfile_samples":  # It opens and expands the archives in one stage.
        parts = sys.modules["webdataset.tariterators"]
        handler = dict(zip(["handler"], stage.args, strict=False)) | {
            key: value for key, value in stage.kw.items() if key == "handler"
        }
        expand = type(stage)(parts.tar_file_expander, *stage.args, **stage.kw)
        return [partial(parts.url_opener, **handler), expand, partial(parts.group_by_keys, **handler)]
    return [] if name in _SPLITTERS else [stage]


def files_of(lane: Any) -> str:
    """Return the names of a lane's first files. The rest of a URL is left out, as it may hold a secret."""
    shards = [getattr(stage, "kwargs", {}).get("files", ()) for stage in _stages(lane)]
    urls = lane.pipeline[0].urls if hasattr(lane, "pipeline") else [url for some in shards for url in some]
    names = [name for url in urls for name in re.findall(r"/([\w.-]+\.\w+)", f"/{url}".split("?")[0])[-1:]]
    return ", ".join(names[:4] + ["..."] * (len(names) > 4))
