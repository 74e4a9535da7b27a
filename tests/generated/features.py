"""List the features that the manual offers, and translate between a choice of features and a spec."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.generated.spec import BATCH, FRONTS, OWN_LOOP, STREAMS, VALUES, Fault, Spec

Feature = tuple[str, object]
"""A dimension and one of its values."""
Row = dict[str, object]
"""The features of one script."""

LOADERS = ("shuffle", "sampler", "stateful", *STREAMS, "ftkit", "none")
_ON = (True,)
GUIDES: dict[str, dict[str, tuple]] = {
    "tutorial.md frameworks.md": {"front": FRONTS},
    "tutorial.md": {"compiles": ("model", "layer"), "stops_gc": _ON},
    "data.md": {
        "loader": LOADERS,
        "divides": _ON,
        "uneven": _ON,
        "drop_last": _ON,
        "workers": (1,),
        "persistent_workers": _ON,
        "accumulate": (2,),
        "seeding": ("common", "none", "rank"),
    },
    "planned-batch.md": {
        "has_head": _ON,
        "has_tail": _ON,
        "renews_loader": _ON,
        "optimizer": ("sgd", "adamw", "rounding"),
        "second_optimizer": ("together", "turns"),
        "scheduler": ("step", "epoch", "plateau", "count", "index"),
        "clips": _ON,
        "scaler": _ON,
        "autocast": _ON,
        "fused": _ON,
        "keeps_gradients": _ON,
        "per_token": _ON,
    },
    "porting.md": {
        "has_values": _ON,
        "ema": _ON,
        "objects": _ON,
        "per_rank": _ON,
        "scales_rate": _ON,
        "logger": ("file", "best", "tracker"),
        "validates": _ON,
        "stops_early": _ON,
    },
    "limits.md": {
        "buffers": ("batchnorm", "counter"),
        "gradient_hook": _ON,
        "update_hook": _ON,
        "recomputes": ("non-reentrant", "reentrant"),
    },
    "planned-batch.md limits.md": {"freezes": _ON},
    "gpus.md": {"layout": ("copies", "shards")},
    "without-a-plan.md": {"local": ("DiLoCo", "LocalSGD")},
    "concepts.md faults.md": {"join": ("heal", "rehearse", "copy")},
    "reference.md": {"waits": _ON, "transport": ("pg",)},
    "faults.md": {"fault": ("kill", "sigterm", "freeze"), "error": _ON, "checks_gradients": _ON},
    "checkpoints.md": {"checkpoint_every": (3,), "snapshots": _ON, "own_resume": _ON, "total loss": _ON},
    "faults.md launching.md": {"notices": _ON, "preemption": _ON},
}
"""The dimensions, by the guides that describe them. Most are fields of `Spec`."""
DIMENSIONS = {name: values for group in GUIDES.values() for name, values in group.items()}
SIMPLEST = {name: DIMENSIONS[name][0] for name in ("front", "loader", "seeding", "optimizer", "fault")}
"""The dimensions that every script has. Leaving out another one is not a feature."""
FURTHER_FAULTS = ("error", "total loss", "preemption")
ONE_GROUP = {"divides", "per_rank"}
"""The dimensions that make the job one group of two ranks."""
OF_PEERS = {"fault", "join", "waits", "transport"}
"""The dimensions that have no meaning in such a job."""

_WORK = ("reset", "anneal", "shrink", "history")
_STEPS_PER_EPOCH = 5
_FIELDS = vars(Spec())


def name_of(feature: Feature) -> str:
    name, value = feature
    return name if value is True else f"{name}={value}"


def completed(row: Row) -> Row:
    """Add the features without which those of `row` could not run, or would have no effect."""
    row = SIMPLEST | row
    if row.keys() & ONE_GROUP:
        own = {name: value for name, value in row.items() if name not in OF_PEERS}
        row = SIMPLEST | {"layout": "copies", "total loss": True} | own
    if "stops_early" in row or row.get("scheduler") == "plateau" or row.get("logger") == "best":
        row["validates"] = True
    if "persistent_workers" in row:
        row["workers"] = 1
    if "notices" in row and row["fault"] != "sigterm":
        row["preemption"] = True
    needs_restart = row.keys() & {"own_resume", "checkpoint_every", "resumes_on"}
    if "snapshots" in row or (needs_restart and "preemption" not in row):
        row["total loss"] = True
    if row.keys() & {"total loss", "preemption"} and not row.keys() & {"snapshots", "own_resume"}:
        row["checkpoint_every"] = 3
    return row


def spec_of(row: Row) -> Spec:
    """Return the script of a completed row. `timed` spreads its faults over the job."""
    layout = row.get("layout")
    ranks = 2 if layout else 1
    tail = (*_WORK, "barrier") if row["front"] in OWN_LOOP else _WORK
    replicas = 1 if row.keys() & ONE_GROUP else 2
    kinds = [row["fault"]] * (replicas > 1) + [kind for kind in FURTHER_FAULTS if kind in row]
    steps = _STEPS_PER_EPOCH + len(kinds) * (2 if "local" in row else "stops_early" in row)
    planned = Spec(replicas=replicas, plan=row.get("plan", "replicas")).planned_replicas
    return Spec(
        **{name: value for name, value in row.items() if name in _FIELDS},
        replicas=replicas,
        samples=planned * ranks * BATCH * steps * row.get("accumulate", 1) + 5 * ("uneven" in row),
        epochs=4 + len(kinds) // 2,
        values=VALUES * ("has_values" in row),
        hooks=tuple(kind for kind in ("gradient", "update") if f"{kind}_hook" in row),
        head=_WORK * ("has_head" in row) + ("freeze",) * ("freezes" in row),
        tail=tail * ("has_tail" in row) + ("validate",) * ("validates" in row),
        ranks=ranks,
        shards=layout == "shards",
        faults=tuple(Fault(kind, 1) for kind in kinds),
    )


def timed(spec: Spec, dice: random.Random) -> Spec:
    """Choose the order, the places and the victims of the faults. No job is lost before it has saved."""
    faults, step = [], 2
    order = dice.sample(spec.faults, len(spec.faults))
    if spec.resumes_on != "same":
        order.sort(key=lambda fault: fault == spec.faults[-1])
    for fault in order:
        step = max(step + dice.randint(1, 3), (spec.steps_per_epoch + 1) * fault.hits_all)
        delay = dice.randrange(30 if spec.front in OWN_LOOP else 15)
        faults.append(Fault(fault.kind, step, delay, dice.randrange(spec.replicas), dice.choice((1, 2, 3))))
    return replace(spec, faults=tuple(faults))


def row_of(spec: Spec) -> Row:
    """Return the features that a spec has."""
    kinds = [fault.kind for fault in spec.faults]
    layouts = {"shards": spec.shards, "copies": spec.ranks > 1}
    found = vars(spec) | {
        "uneven": spec.samples % (spec.world * BATCH) > 0,
        "has_head": set(_WORK) <= set(spec.head),
        "has_tail": set(_WORK) <= set(spec.tail),
        "has_values": spec.values == VALUES,
        "validates": "validate" in spec.tail,
        "freezes": "freeze" in spec.head,
        "layout": next((name for name, applies in layouts.items() if applies), None),
        "fault": next((kind for kind in kinds if kind not in FURTHER_FAULTS), None),
    }
    found |= dict.fromkeys([*kinds, *(f"{kind}_hook" for kind in spec.hooks)], True)
    return {name: found[name] for name, values in DIMENSIONS.items() if found.get(name) in values}
