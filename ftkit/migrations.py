"""Number the formats of the stored parts of the state, and convert what earlier releases have stored.

Each part that ftkit stores is a dict with a `Format`. The part's save function calls `stamp`, and its load
function calls `read`, so all other code knows only the current form. A part without a number has version 0.

To change a part so that an earlier release would misread it, append a pure function to its format's
`upgrades`. That raises the version. `tests/compat` resumes what each release has stored.

`torch.distributed.checkpoint` fails if a checkpoint lacks a key of the state that it loads into. A flat
dict that a script may pass to it, such as `Manager.state_dict()`, is therefore read but not stamped while
its version is 0.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from ftkit.core.exits import Failure, Kind, kind_of_exception
from ftkit.core.place import Place, StreamPosition
from ftkit.errors import CheckpointTooNew

State = dict[str, Any]

VERSION = "ftkit format"
"""The key under which a part holds the version of its format."""


class Format(NamedTuple):
    """The stored form of one part. `upgrades[n]` converts version n to version n + 1."""

    name: str
    upgrades: tuple[Callable[..., State], ...] = ()

    def stamp(self, state: Mapping[str, Any]) -> State:
        """Return a part with the number of its current version."""
        return {**state, VERSION: len(self.upgrades)}

    def read(self, stored: Mapping[str, Any], *context: object) -> State:
        """Return a stored part in the current form, without its number. Each upgrade also gets `context`.

        Raises:
            CheckpointTooNew: a later release has stored the part.
        """
        state = {**stored}
        version = state.pop(VERSION, 0)
        if version > len(self.upgrades):
            raise CheckpointTooNew(
                f"{self.name} is stored in format version {version}, but this release of ftkit reads only "
                f"versions up to {len(self.upgrades)}; upgrade ftkit"
            )
        for upgrade in self.upgrades[version:]:
            state = upgrade(state, *context)
        return state


# -- the step and the loop -----------------------------------------------------------------------------


def _complete_step(state: State) -> State:
    return {"wrappers": [], "averages": "{}"} | state


STEP = Format("ftkit's own part of the state", (_complete_step,))
MANAGER = Format("the manager's state")
STRUCTURE = Format("the structure of the models")


def assumed_start(now: State, start: State) -> State:
    """Return the facts that stand in for the start of a checkpoint whose release has not recorded it.

    Such a checkpoint is restored whole, so training is assumed to have made all differences. The exception is
    a buffer that only this script has, unless removing a pruning or a parametrization explains it.
    """
    if start["pruning or parametrization"].items() - now["pruning or parametrization"].items():
        return start
    return start | {"buffer": {name: fact for name, fact in start["buffer"].items() if name in now["buffer"]}}


LOCAL_TRAINING = Format("the state of LocalSGD or DiLoCo", (lambda state: {"schedules": {}} | state,))

# -- positions in the data -----------------------------------------------------------------------------

_ADDED_TO_BATCHES = {
    "lag": 0,
    "skipped": 0,
    "counters": "{}",
    "moved": [],
    "shares": [],
    "is_common": False,
    "next_batch": None,
    "fingerprint": None,
    "lanes": None,
}


def _complete_batches(state: State, world_size: Callable[[], int]) -> State:
    """Add the entries that a loader's position has lacked, among them the number of its loop's draws."""
    if "batches" in state and "index" not in state:
        state["index"] = -(
            -state["batches"]["position"] // (state["begun"].get("world_size") or world_size())
        )
    return _ADDED_TO_BATCHES | state


def _add_limit(state: State, world_size: Callable[[], int]) -> State:
    """Give a limit to a loop that `planned_epochs` has begun within a pass. Any other ends with its data."""
    begun = state.get("begun") or {}
    total = begun.get("total") or begun.get("declared")
    if not (state["lag"] and total and state["index"]):
        return state | {"limit": None}
    length = -(-total // max(begun.get("world_size") or 1, world_size()))
    return state | {"limit": [length, state["epoch"] + 1, state["batches"]["position"]]}


def place_after_reads(state: State, world_size: int, *, is_shared: bool) -> Place:
    """Return the place of a loader whose release counted the batches that each replica had read."""
    read = int(state.get("read", 0)) * (world_size if "length" in state and is_shared else 1)
    return Place(int(state.get("epoch", 0)), StreamPosition(read), index=-(-read // world_size))


def hash_of_words(batch: object) -> int:
    """Return the hash of a batch that releases up to 0.6.0 stored. It ignores the values' signs and order."""
    words = re.findall(r"\w+", re.sub(r"0x\w+|cuda:\d+", "", repr(batch)))
    return 1 + zlib.crc32(ascii(sorted(words)).encode())


BATCHES = Format("the position of a loader", (_complete_batches, _add_limit))
SAMPLES = Format("the position of an ftkit.DataLoader")

# -- prepared objects and the frameworks ---------------------------------------------------------------


def _name_loops(state: State) -> State:
    """Set apart the position in the loop, which this part has held before ftkit's own part did."""
    if "epoch" in state:
        state = state | {"loops": state | {"epoch": state["epoch"] + state["has_ended"]}}
    return {"attributes": {}} | state


def _give_epoch_to_loaders(state: State) -> State:
    return state | {"data": [{"epoch": state["epoch"], **place} for place in state["data"]]}


def _count_prompts(state: State, repeats: int, count: int) -> State:
    """Convert the number of batches that were read in the epoch. `count` is that of the whole training."""
    return (
        state if "count" in state else {"epoch": 0, "first": state.get("read", 0) // repeats, "count": count}
    )


PREPARED = Format("the state of the prepared objects", (_name_loops,))
PREPARED_POSITION = Format("the position in a checkpoint of Fabric or Accelerate", (_give_epoch_to_loaders,))
TRAINER_POSITION = Format("the position in a checkpoint of a Trainer")
LIGHTNING = Format("Lightning's state", (lambda state: {"before_hooks": {}, "hooked_batches": 0} | state,))
TRANSFORMERS = Format("the state of the Hugging Face Trainer", (lambda state: {"attributes": {}} | state,))
PROMPTS = Format("the position in the prompts", (_count_prompts,))

# -- event logs, etcd keys and journals ----------------------------------------------------------------

_EXIT_TEXT = re.compile(r"(?:rank (\d{1,9}): )?(?:raised (\w+)|(left$|hung|gave up|evicted|lost))?")
_EXIT_KINDS = {
    "left": Kind.LEFT,
    "hung": Kind.HANG,
    "gave up": Kind.GAVE_UP,
    "evicted": Kind.EVICTED,
    "lost": Kind.LOST,
}


def failure_of(stored: Failure | None, text: str, host: str = "") -> Failure:
    """Return a record's failure. Releases up to 0.4.0 stored only a `text`, and the `host` of rank 0."""
    if stored is not None:
        return stored
    found = _EXIT_TEXT.match(text)
    assert found is not None, "all parts of the pattern are optional"
    number, error, word = found.groups("")
    kind = kind_of_exception(error, "") if error else _EXIT_KINDS.get(word, Kind.CRASH)
    rank = int(number) if number and kind is not Kind.HANG else None  # It may have waited for another rank.
    return Failure(kind, host, rank, error=error)


def has_only_followed(quorum_id: int, replica: str, members: Collection[str]) -> bool:
    """Return whether a journal's step is one that a joiner of a release up to 0.3.0 has only followed."""
    return quorum_id < 0 and replica not in members
