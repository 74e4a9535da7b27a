"""Divide the streams of Hugging Face `datasets` and of WebDataset, and make their lanes reproducible.

This module uses undocumented parts of both libraries (invariant H7), and imports neither.
"""

from __future__ import annotations

import copy
import re
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache, partial
from itertools import pairwise
from os import PathLike
from types import SimpleNamespace
from typing import Any, NamedTuple

from ftkit.data.lanes.archives import checked
from ftkit.errors import ConfigError
from ftkit.runtime.checks.library_check import note_divided

_SPLITTERS = ("split_by_node", "single_node_only", "split_by_worker", "check_empty")
"""The stages of WebDataset that divide the archives or check that division. Lanes replace them."""
_SHUFFLES = ("_shuffle", "detshuffle")
_THREADS = "InterleavedShardsExamplesIterable"
_FILES = re.compile("file|path|url|shard")
_CHAIN = "VerticallyConcatenatedMultiSourcesExamplesIterable"
_BUFFER = "BufferShuffledExamplesIterable"
_readers: set[int] = set()
"""The threads that are reading a lane."""


class LaneLayout(NamedTuple):
    """How a source is divided."""

    open: Callable[[int, int], Iterable[object]]
    num_shards: int | None = None
    shuffles: bool = True
    repeats: bool = False
    order: Callable[[int], object] | None = None
    """Describes the order of a number of first shards, which two processes must agree on."""
    files: Sequence[Sequence[str]] = ()
    """The names of the files of each source, as far as they are known."""
    weights: Sequence[Any] = ()
    """The lists of probabilities in a stream of `datasets`. Its lanes refer to the same objects."""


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


def divide(source: Any) -> LaneLayout:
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
        found = (getattr(stage, "probabilities", None) for stage in stages)
        weights = {id(one): one for one in found if one is not None}
        files = _files(source)
        source = copy.copy(source)
        source._ex_iterable = _flattened(source._ex_iterable)
        return LaneLayout(
            partial(_shard, source),
            source.num_shards,
            bool(seeds),
            order=partial(_with_seeds, seeds),
            files=files,
            weights=[*weights.values()],
        )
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
        repeats = resamples or source.repetitions > 1
        order = partial(_ranks, first.urls)
        return LaneLayout(
            partial(_archives, source), len(first.urls), shuffles, repeats, order, _files(source)
        )
    _refuse(not callable(source), f"an object of type {type(source).__name__}", advice)
    return LaneLayout(source)


def _with_seeds(seeds: list[float], number: int) -> object:
    return number, seeds


def _ranks(urls: Sequence[str], number: int) -> object:
    return sorted(range(number), key=urls.__getitem__)


def _flattened(stage: Any) -> Any:
    """Copy a stage, and split its concatenations into shards. `datasets` would do that for every lane."""
    stage = copy.copy(stage)
    if hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _flattened(stage.ex_iterable)
    if hasattr(stage, "ex_iterables"):
        parts = [*map(_flattened, stage.ex_iterables)]
        stage.ex_iterables = (
            [one for part in parts for one in _shards_of(part)] if _name(stage) == _CHAIN else parts
        )
    return stage


def _shards_of(stage: Any) -> list[Any]:
    """Split a stage into single shards. Each split takes linear time, so it is halved where that is exact."""
    number = stage.num_shards
    if number < 4 or any(
        hasattr(inner, "ex_iterables") and _name(inner) != _CHAIN for inner in _stages(stage)
    ):
        return (
            [stage.shard_data_sources(number, index) for index in range(number)] if number != 1 else [stage]
        )
    return [one for half in range(2) for one in _shards_of(stage.shard_data_sources(2, half))]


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
                stage.ex_iterable = stage.ex_iterable.ex_iterable  # There is nothing to interleave.
        # The epoch shifts the seeds. With equal seeds, all ranks would draw from one source of a mixture.
        stream.set_epoch(seed if any(hasattr(stage, "generator") for stage in _stages(stream)) else epoch)
        if _BUFFER in map(_name, _stages(stream)):
            return iter(stream)  # This hides `state_dict`, which leaves out the shuffle buffer.
    elif hasattr(stream, "set_epoch"):
        stream.set_epoch(epoch)
    return stream


def use_weights(lane: Any, by_id: Mapping[int, list[float]]) -> None:
    """Give the mixtures of a lane other lists of probabilities, which the library's copies then share."""
    if by_id:
        for stage in _stages(lane):
            if id(getattr(stage, "probabilities", None)) in by_id:
                stage.probabilities = by_id[id(stage.probabilities)]


@contextmanager
def in_order() -> Iterator[None]:
    """Let `datasets` mix without threads in the context, because they would race with the seeding."""
    library = sys.modules.get("datasets.iterable_dataset")
    patches = _patches(library) if library else []
    _readers.add(threading.get_ident())
    for owner, name, _, ours in patches:
        setattr(owner, name, ours)
    try:
        yield
    finally:
        _readers.discard(threading.get_ident())
        if not _readers:
            for owner, name, theirs, _ in patches:
                setattr(owner, name, theirs)


@cache
def _patches(library: Any) -> list[tuple[object, str, object, object]]:
    """Return each owner and name that lanes replace, with the library's value and their own.

    The library creates its mixtures while it iterates, so a lane cannot change only its own objects.
    """
    mixture = library.RandomlyCyclingMultiSourcesExamplesIterable
    choose = mixture._get_indices_iterator

    def follow(stage: Any) -> Iterator[int]:
        """Follow a change of the probabilities at once. The library chooses 1,000 sources ahead."""
        while True:
            before = copy.copy(stage.probabilities)
            choices = choose(stage)
            while not isinstance(before, list) or stage.probabilities == before:
                yield next(choices)

    def executor(*args: Any, **options: Any) -> Executor:
        is_mixture = "thread_name_prefix" not in options  # Decoding keeps its threads.
        return (
            _AtOnce()
            if is_mixture and threading.get_ident() in _readers
            else ThreadPoolExecutor(*args, **options)
        )

    ours = SimpleNamespace(futures=SimpleNamespace(**vars(futures) | {"ThreadPoolExecutor": executor}))
    return [
        (mixture, "_get_indices_iterator", choose, follow),
        (library, "concurrent", library.concurrent, ours),
    ]


class _AtOnce(Executor):
    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call `fn` on this thread. An error waits until the result is needed."""
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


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


def _files(stream: Any) -> list[list[str]]:
    """Return the names of each source's files. The rest of a URL is left out, as it may hold a secret."""
    if hasattr(stream, "pipeline"):
        found = (re.findall(r"/([\w.-]+\.\w+)", f"/{url}".split("?")[0]) for url in stream.pipeline[0].urls)
        return [[names[-1] for names in found if names]]
    # Each format has its own names for its arguments.
    arguments = [item for stage in _stages(stream) for item in getattr(stage, "kwargs", {}).items()]
    lists = [value for key, value in arguments if isinstance(value, list) and _FILES.search(key)]
    paths = ([item[0] if item and isinstance(item, tuple) else item for item in some] for some in lists)
    return [
        [re.split("[/@]", str(one).split("?")[0])[-1] for one in some if isinstance(one, str | PathLike)]
        for some in paths
    ]


def files_of(lane: Any) -> str:
    """Return the names of a lane's first files."""
    names = [*dict.fromkeys(name for source in _files(lane) for name in source)]
    return ", ".join(names[:8] + ["..."] * (len(names) > 8))
