"""Refuse objects of other libraries that mistake one replica group for the whole job.

Data and loss libraries ask `torch.distributed` for the rank and the world size, which cover only this
replica group. ftkit does not patch them. It looks once at the training loader and the models. Only
`ftkit check-port` also looks for other objects. docs/porting.md has the replacements.

A loader that divides its data within one group is right if the script has given each replica other data. It
is therefore refused only if all replicas have built it alike, and otherwise gets a warning.
"""

from __future__ import annotations

import inspect
import logging
import re
import sys
import tarfile
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import PurePath
from typing import Any

import numpy as np
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from ftkit.errors import ConfigError
from ftkit.runtime.activity.loading import latest_source
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.hidden import attributes_of
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

_LIBRARIES = ("webdataset", "datasets", "torchdata", "timm", "open_clip", "sentence_transformers")

_WARNING = (
    "these objects take this replica for the whole job: %s. torch.distributed covers only this replica, "
    "so all replicas read the same data, or a loss gets no negatives from the other replicas. If you train "
    "with these objects, see 'Data and loss libraries' in docs/porting.md"
)

_LEFTOVER = (
    "the training loader has a DistributedSampler for %d rank(s), which covers only this replica, so "
    "all replicas train on the same samples. Pass the loader to ftkit.prepare (docs/tutorial.md)"
)

_ABSTAINS = Numbers(job=(0, -(1 << 40)))
_DEPTH = 5
"""How deeply the attributes of a loader's objects are compared."""

_divided: weakref.WeakSet[Any] = weakref.WeakSet()
"""WebDataset's lists of archives that are in lanes, or were found to differ between the replicas."""


class LibraryCheck(Feature):
    """Checks the libraries' objects in the first step that this replica shares with another one."""

    def __init__(
        self, step: TrainingStep, has_loader: Callable[[], bool], models: Callable[[], Iterable[nn.Module]]
    ) -> None:
        self._models = models
        self.step = step
        self.has_loader = has_loader
        self.ranks = step.quorums.settings.group_world_size
        self._has_seen_models = self._has_seen_loader = False
        self._suspicion = ""
        """What is wrong with the loader, until a vote has compared the replicas' loaders."""
        self._identity = 0

    def on_vote(self) -> None:
        """Check the models once, and the loader as soon as it has yielded a batch since the join."""
        # A step that does not count gets its example from the undivided loader.
        if self._has_seen_loader or self.step.is_uncounted or self.step.num_replicas() < 2:
            return
        if not self._has_seen_models:
            self._has_seen_models = True
            self._check_losses()
        dataset, sampler = latest_source()
        if sampler is None:
            return
        self._has_seen_loader = True
        sampler = sampler.sampler if isinstance(sampler, BatchSampler) else sampler
        reader = inspect.getattr_static(dataset, "reader", None)  # timm's datasets have one.
        objects = [sampler, reader, *_stages(dataset)]
        is_plain = not self.step.passes.has_framework
        if names := self._names(objects):
            self._suspicion = _WARNING % ", ".join(names)
        elif is_plain and isinstance(sampler, DistributedSampler) and sampler.num_replicas <= self.ranks:
            self._suspicion = _LEFTOVER % sampler.num_replicas
        if self._suspicion:
            self._identity = 1 + zlib.crc32(ascii(_outline(objects, _DEPTH, every=True)).encode())

    def _check_losses(self) -> None:
        """open_clip's losses may be meant to see only their own batch, so they get only a warning."""
        modules = [module for model in self._models() for module in model.modules()]
        if not (names := self._names(modules)):
            return
        if any(vars(module).get("gather_across_devices") for module in modules):
            self.step.refusals.add(_WARNING % ", ".join(names))
        else:
            logger.warning(_WARNING, ", ".join(names))

    def _names(self, objects: Iterable[object]) -> list[str]:
        return self.harmful(objects) if sys.modules.keys() & _LIBRARIES else []

    def ballot(self) -> Numbers:
        """Return a hash of the first rank's suspect loader and its negative, whose maxima show equality."""
        if self.step.quorums.settings.group_rank:
            return _ABSTAINS
        return Numbers(job=(self._identity, -self._identity))

    def approves(self, reduced: Numbers) -> bool:
        """Stop the job if all replicas have the same suspect loader."""
        is_alike = reduced.job[0] == -reduced.job[1] != 0 and self.step.num_replicas() > 1
        return not (is_alike and self.step.refusals.stop(self._suspicion or _LEFTOVER % self.ranks))

    def on_commit(self) -> None:
        """Warn of a suspect loader that has not stopped the job."""
        if self._suspicion and not self.step.refusals.follows_torchft:
            logger.warning(self._suspicion)
        self._suspicion = ""
        self._identity = 0

    def harmful(self, objects: Iterable[object]) -> list[str]:
        """Return the class names of those objects that see only this replica group."""
        rule_of: Callable[[type], str | None] = cache(_rule_of)
        names = set()
        for found in objects:
            with suppress(AttributeError, TypeError):  # The object has no such setting.
                if (rule := rule_of(type(found))) and _RULES[rule](found, self):
                    names.add(type(found).__name__)
        return sorted(names)


_RULES: dict[str, Callable[[Any, LibraryCheck], object]] = {
    r"webdataset.* DataPipeline": lambda it, job: (
        _splits_archives(it, {"split_by_node", "single_node_only"})
        and not any(s in _divided for s in _stages(it))
    ),
    r"(webdataset|open_clip).* ResampledShards2?": lambda it, job: it.deterministic and it not in _divided,
    r"datasets.* IterableDataset": lambda it, job: it._distributed.world_size <= job.ranks,
    r"torchdata.* MultiNodeWeightedSampler": lambda it, job: it.world_size <= job.ranks,
    r"timm.* RepeatAugSampler": lambda it, job: it.num_replicas <= job.ranks,
    r"timm.* Reader(Wds|Hfids|Tfds)": lambda it, job: it.is_training and it.dist_num_replicas <= job.ranks,
    r"(timm|open_clip).* NaFlex\w+": lambda it, job: it.shuffle and it.world_size <= job.ranks,
    r"open_clip.* (Clip|SigLip)Loss": lambda it, job: not any(job.step.passes.gathered),
    r"sentence_transformers.*(Ranking|GISTEmbed)Loss": lambda it, job: it.gather_across_devices,
    # The loaders of timm, open_clip and torchdata use this sampler. Without shuffling, it is for evaluation.
    # Under a framework, ftkit's loader runs it for the ranks of all replicas.
    r"torch\..* DistributedSampler": lambda it, job: (
        it.shuffle and it.num_replicas <= job.ranks and not job.has_loader()
    ),
}
"""Maps a pattern for a class's module and name to a test of whether an instance sees only its own group.

A subclass has the rule of its base class. A world size above the group's size was not taken from torch.
"""


def _rule_of(kind: Any) -> str | None:
    """Return the pattern in `_RULES` that matches a class or its nearest base class."""
    names = (f"{getattr(base, '__module__', '')} {base.__name__}" for base in kind.__mro__)
    return next((pattern for name in names for pattern in _RULES if re.fullmatch(pattern, name)), None)


def _outline(value: Any, depth: int, *, every: bool = False) -> object:
    """Describe an object by its settings and by both ends of its lists, without loading a sample."""
    if isinstance(value, str | bytes | int | float | PurePath | range | np.generic):
        return str(value)
    if isinstance(value, Tensor | np.ndarray):
        ends = [value[(at,) * value.ndim].item() for at in (0, -1)] if _has_numbers(value) else []
        return tuple(value.shape), ends
    if not depth or inspect.isroutine(value) or inspect.ismodule(value):
        return None
    if isinstance(value, list | tuple):
        shown = value if every else [*value[:1], *value[-1:]]
        return len(value), [_outline(one, depth - 1) for one in shown]
    entries = value if isinstance(value, dict) else attributes_of(value)
    return [_outline(one, depth - 1) for one in islice(entries.values(), 64)]


def _has_numbers(array: Tensor | np.ndarray[Any, Any]) -> bool:
    is_plain = (
        type(array) is Tensor and not array.is_meta if isinstance(array, Tensor) else array.dtype != object
    )
    return is_plain and 0 not in array.shape


def note_divided(archives: object) -> None:
    """Record that lanes divide this first stage of a WebDataset pipeline."""
    _divided.add(archives)


def check_split_by_node(loader: Any, highest: Callable[[int], int], *, is_start: bool) -> None:
    """Compare the replicas' archives if a training loader uses WebDataset's `split_by_node`.

    That function divides the archives only within a group, which is right if the script has already divided
    them among the replicas. All replicas must call this function together; `highest` all-reduces with MAX.

    Raises:
        ConfigError: the job starts, and all replicas have the same archives. Later, that proves nothing,
            because a new replica may have taken the rank from which a peer has chosen its archives.
    """
    sources = [stage for stage in _stages(loader) if type(stage).__name__ == "SimpleShardList"]
    if sources and _splits_archives(loader, {"split_by_node"}):
        own = 1 + zlib.crc32(ascii(_identify(sorted(map(str, sources[0].urls)))).encode())
        _divided.discard(sources[0])
        if (highest(own), highest(-own)) != (own, -own):
            _divided.add(sources[0])
        elif is_start:
            raise ConfigError(
                "all replicas have the same archives, and WebDataset's split_by_node divides them only "
                "within one replica, so all replicas would train on the same samples. Give the "
                "loader ftkit.Lanes(dataset) instead of the dataset (docs/data.md)"
            )


def _identify(urls: list[str]) -> object:
    """Return a value that is equal for copies of the same archives, which nodes may keep under other paths.

    Local archives are identified by their number, and by the first samples of the first and the last one.
    """
    heads = []
    try:
        for url in urls[:1] + urls[-1:]:
            with tarfile.open(re.sub("^file:", "", url)) as archive:
                for member in islice(filter(tarfile.TarInfo.isfile, archive), 32):
                    content = archive.extractfile(member)
                    heads.append((member.name, content and zlib.crc32(content.read(2**16))))
    except (OSError, EOFError, tarfile.TarError, zlib.error):  # The archives are remote or damaged.
        return urls
    return len(urls), heads


def _splits_archives(dataset: Any, splitters: set[str]) -> bool:
    """Return whether a WebDataset pipeline depends on its rank. Randomly drawn archives need no rank."""
    names = {s.__name__ if inspect.isfunction(s) else type(s).__name__ for s in _stages(dataset)}
    return bool(names & splitters) and "ResampledShards" not in names


def _stages(source: Any) -> Iterator[Any]:
    """Yield the stages of a pipeline. A `WebLoader` is a pipeline around a `DataLoader`."""
    yield source
    if isinstance(source, DataLoader):
        yield from _stages(source.dataset)
    elif any(kind.__name__ == "DataPipeline" for kind in type(source).__mro__):
        for stage in getattr(source, "pipeline", ()):
            yield from _stages(stage)
