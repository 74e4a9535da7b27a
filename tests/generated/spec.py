"""Describe a training script and its faults as a frozen value, and draw such a value from a seed."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, fields

FRONTS = ("plain", "accelerate", "fabric", "lightning", "trainer")
OWN_LOOP = FRONTS[:3]
"""The front ends in which the script has the loop."""
BATCH = 4
UNDECLARED = ("stream", "sized stream", "counting stream", "stateful stream")
"""The streams without lanes. A counting one shuffles by its number of iterations, and a stateful one keeps
its position for a `StatefulDataLoader`."""
STREAMS = (*UNDECLARED, "lanes")
VALUES = ("number", "list", "text", "nested", "keys", "tensor", "large tensor", "array", "large array")
WORK = ("reset", "anneal", "shrink", "validate", "history", "barrier")
"""What a script may do at the head or at the tail of an epoch. A head may also "freeze" a parameter."""
JOINS = {
    "default": {},
    "heal": {"REHEARSE": 0, "COPY_AHEAD": 0, "DIGEST_EVERY": 2},
    "rehearse": {"REHEARSE": 1, "DIGEST_EVERY": 2},
    "copy": {"REHEARSE": 0, "COPY_AHEAD": 1, "DIGEST_EVERY": 2},
}
"""The settings of each way of joining."""
PHASES = ("snapshot", "meeting", "all-reduce", "vote", "outer step", "merge")
"""The phases of a round of local training."""


@dataclass(frozen=True)
class Fault:
    """One fault. It strikes only after the job has recovered from the previous one."""

    kind: str
    """One replica gets an "error" in a step, or a "kill", "sigterm" or "freeze". All replicas are killed in
    a "total loss", and get SIGTERM in a "preemption". In local training, a script may also "hang" until its
    peers have trained without it, and the first fault may be a "late start"."""
    step: int
    """How many steps are committed before the fault."""
    delay: int = 0
    """How many more points the victim passes: lines of the script, backward passes and votes."""
    victim: int = 0
    absence: int = 1
    """How many steps the others take before the victim returns, if they may train without it."""
    phase: str = ""
    """One of `PHASES`, if only the start of that phase counts as a point."""

    @property
    def hits_all(self) -> bool:
        return self.kind in ("total loss", "preemption")


@dataclass(frozen=True)
class Spec:
    """A script, its job and its faults. The default of each field is its simplest value."""

    front: str = "plain"
    loader: str = "sampler"
    """A `DistributedSampler`, or "sequential", "shuffle", "generator" (a shuffle with its own seed),
    a "stateful" loader of torchdata, one of `STREAMS`, the loader of "ftkit", or "none" for a loop over steps
    that draws random batches."""
    divides: bool = False
    """Whether the script keeps its ranks, and gives each its own share of the sampler, dataset or stream."""
    samples: int = 32
    drop_last: bool = False
    workers: int = 0
    persistent_workers: bool = False
    renews_loader: bool = False
    """Whether the head of each epoch prepares a new loader, as a curriculum does."""
    epochs: int = 3
    seeding: str = "common"
    """Also "none", or "rank" for a common seed for the model and `seed + rank` afterwards."""
    accumulate: int = 1
    optimizer: str = "sgd"
    """Also "adamw", or "rounding", which draws random numbers in its update."""
    second_optimizer: str = "none"
    """The last layer's own optimizer steps "together" with the first, or in "turns" after its own pass."""
    fused: bool = False
    keeps_gradients: bool = False
    """Whether `zero_grad` fills the gradients with zeros, as a script for CUDA graphs must."""
    scaler: bool = False
    autocast: bool = False
    """Whether the last layer computes in bfloat16. Its weights stay in float64."""
    compiles: str = "none"
    """The port compiles the "model" or its last "layer", with a backend that traces the backward pass."""
    recomputes: str = "none"
    """The model's second half has "reentrant" or "non-reentrant" activation checkpointing."""
    per_token: bool = False
    """Whether the loss is divided by the tokens of all ranks, of which the batches have different numbers."""
    stops_gc: bool = False
    """Whether the script turns Python's garbage collector off, so that its ranks do not pause in turn."""
    scheduler: str = "none"
    """Also per "step", per "epoch", on a "plateau", or a rate set by hand from the "count" or the "index".
    In local training, ftkit steps it per "step", or the script does at an iteration's "head" or "tail"."""
    scales_rate: bool = False
    """Whether the learning rate grows with the world size."""
    clips: bool = False
    values: tuple[str, ...] = ()
    """The kinds of values that each batch changes in a dict of the state."""
    ema: bool = False
    objects: bool = False
    """Whether the loss depends on an object with a `state_dict`, which changes after each update."""
    per_rank: bool = False
    """Whether each rank keeps sums of its own batches in the state, and only the first has the EMA."""
    buffers: str = "none"
    """Also "batchnorm", or a "counter" that a hook of the optimizer reads."""
    hooks: tuple[str, ...] = ()
    """Hooks on a "gradient", and after each "update"."""
    head: tuple[str, ...] = ()
    tail: tuple[str, ...] = ()
    stops_early: bool = False
    logger: str = "none"
    """The writer logs to a "file" or to a "tracker" of Accelerate, or it saves the "best" model."""
    has_default_plan: bool = False
    """Whether a script that follows the rules of `planned_batch` leaves that setting unset."""
    planned_batch: bool = False
    """Whether the job has that setting. The script then also has dropout, and augments its samples."""
    plan: str = "replicas"
    """With `planned_world_size`, the plan is a "multiple" of the replicas, or an "uneven" one above them."""
    resumes_on: str = "same"
    """The last fault ends all replicas, and the job then has one replica "fewer" or "more"."""
    augments: bool = False
    """Whether the model adds noise to its inputs. No oracle can repeat that noise."""
    quirk: str = "none"
    """The forward pass moves a "teacher" that starts equal to the model, or reads a "gradient". The loop over
    the parts "sums" its losses in a variable, or "skips" some backward passes."""
    noisy: bool = False
    """Whether one gradient has a random relative error of 2e-7, as it would on a GPU."""
    replicas: int = 2
    ranks: int = 1
    """The ranks per replica, which hold copies of the model unless they shard it."""
    shards: bool = False
    local: str = "none"
    """The class for local training: "DiLoCo" or "LocalSGD"."""
    by_hand: bool = False
    """Whether a script for local training prepares no loader, and accumulates by itself. Only such a script
    may have the next eight features."""
    fragments: str = "one"
    """Also two, which are a list of "modules" or equal "parts"."""
    delay: int | None = 0
    alpha: float = 0.0
    drops_overlap: bool = False
    """Whether a merge drops the updates since the snapshot, as in the Streaming DiLoCo paper."""
    outer: str = "default"
    """Also the outer optimizer of the "paper", or one of those "per fragment"."""
    outer_scheduler: bool = False
    state: str = "none"
    """The script registers its model and "optimizer", or also its counters, as "objects" or "callbacks"."""
    counts_first: bool = False
    """Whether the script counts an iteration at its head instead of its tail."""
    join: str = "default"
    waits: bool = False
    """Whether `min_replicas` makes the survivors wait for an absent replica."""
    checkpoint_every: int = 0
    snapshots: bool = False
    own_resume: bool = False
    """Whether the script or its framework saves after each epoch, and loads that file when it starts."""
    notices: bool = False
    """Whether a replica trains on for some steps after SIGTERM."""
    checks_gradients: bool = False
    transport: str = "http"
    device: str = "cpu"
    """With "cuda", each rank has a GPU of its own, and the script may pin its batches."""
    pin_memory: bool = False
    faults: tuple[Fault, ...] = ()

    @property
    def planned_replicas(self) -> int:
        return {"replicas": self.replicas, "multiple": 2 * self.replicas, "uneven": 2 * self.replicas - 1}[
            self.plan
        ]

    @property
    def world(self) -> int:
        """The planned number of ranks."""
        return self.planned_replicas * self.ranks

    def replicas_after(self, fault: int) -> int:
        """Return the number of replicas after the fault with this number, or at the start for -1."""
        is_last = 0 <= fault == len(self.faults) - 1
        return self.replicas + is_last * {"same": 0, "fewer": -1, "more": 1}[self.resumes_on]

    @property
    def batches(self) -> int:
        """The planned number of batches per rank and epoch."""
        if not self.drop_last:
            return math.ceil(self.samples / self.world / BATCH)
        # A `DistributedSampler` pads the samples first, whereas the other loaders are dealt out in batches.
        is_padded = self.front in ("fabric", "lightning") or (self.front, self.loader) == ("plain", "sampler")
        return (math.ceil(self.samples / self.world) if is_padded else self.samples // self.world) // BATCH

    @property
    def is_dealt(self) -> bool:
        """Whether the port's loader makes the batches of one rank, which ftkit deals out in turn."""
        if self.loader == "sampler":
            return self.front == "fabric"
        return self.front == "plain" or self.loader == "lanes" or self.divides_stream

    @property
    def has_length(self) -> bool:
        return self.loader not in STREAMS or self.loader == "sized stream"

    @property
    def has_fixed_epochs(self) -> bool:
        """Whether an epoch keeps its number of steps while a replica is absent."""
        return (self.has_length and self.local == "none") or self.front == "trainer" or self.loader == "none"

    @property
    def has_parts(self) -> bool:
        """Whether a rank may have to run an absent one's batches."""
        has_other_size = (self.plan, self.resumes_on) != ("replicas", "same")
        return self.planned_batch and self.replicas > 1 and (has_other_size or not self.waits)

    @property
    def breaks_a_rule(self) -> bool:
        """Whether the result would depend on how many parts a rank runs, so that ftkit may refuse it."""
        return self.has_parts and self.quirk in ("teacher", "gradient", "sums")

    @property
    def divides_stream(self) -> bool:
        """Whether the script divides a stream among the ranks, because Lightning and Fabric do not."""
        return self.loader in UNDECLARED and self.front in ("fabric", "lightning")

    @property
    def steps_per_epoch(self) -> int:
        return math.ceil(self.batches / self.accumulate)

    @property
    def sync_every(self) -> int:
        return 4 if self.by_hand else 2

    @property
    def has_default_settings(self) -> bool:
        return self.join == "default" and not self.waits

    def __repr__(self) -> str:
        changed = (field.name for field in fields(self) if getattr(self, field.name) != field.default)
        return f"Spec({', '.join(f'{name}={getattr(self, name)!r}' for name in changed)})"


def objection(spec: Spec) -> str:
    """Return why a spec is no right script or has no oracle, or "" if it is fine."""
    return next(iter(objections(spec)), "")


def objections(spec: Spec) -> list[str]:
    """Return all reasons against a spec."""
    has_loop, work = spec.front in OWN_LOOP, {*spec.head, *spec.tail}
    validates = "validate" in spec.tail
    has_epochs = spec.scheduler in ("epoch", "index") or work or spec.workers
    kinds = {fault.kind for fault in spec.faults}
    has_state = spec.values or spec.ema or spec.objects or work
    has_two, is_local = spec.second_optimizer != "none", spec.local != "none"
    reasons = _against_local_options(spec) | _against_planned_batch(spec)
    reasons |= {
        "the adapters offer no local training": is_local and spec.front != "plain",
        "local training has no loop over epochs or steps": is_local
        and (
            work
            or spec.renews_loader
            or ((spec.loader == "none" or spec.scheduler not in ("none", "step")) and not spec.by_hand)
        ),
        "in local training, this state is each replica's own, so it has no oracle": is_local
        and (
            spec.values or spec.ema or work or (spec.objects and not spec.by_hand) or spec.buffers != "none"
        ),
        "an inner step has no vote that an error could fail": is_local and "error" in kinds,
        "the template for local training lacks this": is_local
        and (spec.own_resume or spec.logger != "none" or spec.second_optimizer == "turns"),
        "a loop that draws its own batches is plain, seeds each step, and has no loader or epochs": (
            spec.loader == "none"
            and (spec.front != "plain" or has_epochs or spec.drop_last or spec.seeding == "rank")
            and not spec.by_hand
        ),
        "the template for shares is a plain loop over equal shares of torch's loaders": spec.divides
        and (
            spec.front != "plain"
            or is_local
            or spec.loader in ("lanes", "ftkit", "none")
            or spec.samples % (spec.world * BATCH)
        ),
        "shares need one group of several ranks": spec.divides and not spec.replicas == 1 < spec.ranks,
        "state per rank needs one group of several ranks": spec.per_rank
        and not spec.replicas == 1 < spec.ranks,
        "the template for state per rank is a loop over epochs that ftkit saves": spec.per_rank
        and (not has_loop or is_local or spec.loader == "none" or spec.own_resume),
        "one group has no peer that survives or waits": spec.replicas == 1
        and (kinds - {"error", "total loss", "preemption"} or not spec.has_default_settings),
        "ftkit's loader is for plain loops, and is created once": spec.loader == "ftkit"
        and (spec.front != "plain" or spec.renews_loader),
        "the template does not count the micro-batches of ftkit's loader": spec.loader == "ftkit"
        and spec.accumulate > 1
        and (spec.values or spec.scheduler in ("step", "count", "index")),
        "only a loop over epochs can renew its loader, and a seeded one would repeat its order": (
            spec.renews_loader and (spec.front == "trainer" or spec.loader in ("none", "generator"))
        ),
        "the framework makes the sampler": spec.loader == "sampler"
        and spec.front in ("accelerate", "trainer"),
        "Trainer makes the loader": spec.front == "trainer"
        and spec.loader in ("generator", "stateful", "stateful stream"),
        "Trainer has no epochs without a length": spec.front == "trainer"
        and not spec.has_length
        and (work or spec.logger != "none" or spec.accumulate > 1 or spec.own_resume),
        "a stream that the script divides loses an absent replica's batches": spec.divides_stream
        and not spec.waits,
        "the rate needs the loader's length": spec.scheduler == "index" and not spec.has_length,
        "the oracle needs whole batches where they are dealt out": spec.is_dealt
        and spec.samples % (spec.world * BATCH),
        "a rate that the script computes needs the loader's length": spec.scheduler in ("count", "index")
        and not (spec.has_fixed_epochs or spec.by_hand),
        "Lightning repeats a step without the hooks between its batches": spec.front == "lightning"
        and spec.objects
        and spec.accumulate > 1,
        "Accelerate saves one optimizer per sharded model": spec.front == "accelerate"
        and spec.shards
        and spec.own_resume
        and has_two,
        "Trainer does not drop a stream's last batch": spec.front == "trainer"
        and spec.loader in STREAMS
        and spec.drop_last
        and spec.samples % (spec.world * BATCH),
        "Trainer has one optimizer": spec.front == "trainer" and has_two,
        "the template for manual optimization lacks this": spec.front == "lightning"
        and has_two
        and (spec.accumulate > 1 or spec.clips or spec.scaler or spec.scheduler != "none"),
        "the template for turns neither accumulates nor counts updates": spec.second_optimizer == "turns"
        and (spec.accumulate > 1 or (spec.scheduler == "count" and spec.loader != "none")),
        "Accelerate and Trainer have no scaler on a CPU": spec.scaler
        and spec.device == "cpu"
        and spec.front in ("accelerate", "trainer"),
        "Accelerate's fp16 has one scaler, and would cast a sharded model": spec.scaler
        and spec.device == "cuda"
        and spec.front in ("accelerate", "trainer")
        and (has_two or spec.shards),
        "this feature needs a GPU": spec.device == "cpu" and spec.pin_memory,
        "the template for a loss per token is a loop over epochs, or Trainer's": spec.per_token
        and (is_local or spec.front == "lightning" or spec.loader in ("none", "ftkit")),
        "the oracle would count the tokens of a rank that has run out of lanes": spec.per_token
        and spec.loader == "lanes"
        and not spec.planned_batch,
        "Lightning and Fabric cannot clip for a fused optimizer under mixed precision": spec.fused
        and spec.clips
        and spec.front in ("fabric", "lightning")
        and (spec.scaler or spec.autocast),
        "torch's fused SGD cannot step a sharded model": spec.fused
        and spec.shards
        and spec.optimizer != "adamw",
        "a recomputation changes buffers a second time, but only where torch has not compiled it": (
            spec.compiles == "model" and spec.recomputes != "none" and spec.buffers != "none"
        ),
        "only a loader with workers can keep them": spec.persistent_workers and not spec.workers,
        "the framework or the template drops the gradients": spec.keeps_gradients
        and (not has_loop or is_local),
        "DDP cannot find unused parameters around a reentrant checkpoint": spec.recomputes == "reentrant"
        and ("freeze" in spec.head or spec.front == "trainer"),
        "FSDP2 needs checkpoints that are not reentrant": spec.recomputes == "reentrant" and spec.shards,
        "the template for local training does not wrap its model": is_local and spec.compiles == "model",
        "a framework has one precision": spec.autocast and spec.scaler and spec.front != "plain",
        "only a loader pins its batches": spec.pin_memory and spec.loader == "none",
        "bfloat16 would amplify the rounding of the global parameters": spec.autocast and is_local,
        "Fabric unscales for one optimizer": spec.front == "fabric" and spec.scaler and has_two,
        "sharding needs several ranks": spec.shards and spec.ranks == 1,
        "FSDP2 neither shares buffers nor keeps a parameter's hooks": spec.shards
        and (spec.buffers != "none" or "gradient" in spec.hooks),
        "the template leaves sharded checkpoints to the frameworks": spec.shards
        and spec.own_resume
        and spec.front == "plain",
        "Trainer's checkpoints omit a callback's state": spec.front == "trainer"
        and spec.own_resume
        and has_state,
        "the start of an epoch restores neither the step nor an unfinished pass": spec.own_resume
        and spec.front == "plain"
        and spec.loader != "none"
        and (spec.scheduler == "count" or (not spec.waits and (spec.has_length or spec.scheduler == "step"))),
        "Trainer has one kind of schedule": spec.front == "trainer"
        and (spec.scheduler not in ("none", "step") or spec.scales_rate),
        "Lightning counts the batches": spec.front == "lightning" and spec.scheduler == "index",
        "decisions need a validation": (spec.stops_early or spec.scheduler == "plateau") and not validates,
        "the best model needs a validation": spec.logger == "best" and not validates,
        "the framework orders these calls": not has_loop and ("validate" in spec.head or "barrier" in work),
        "trackers belong to Accelerate": spec.logger == "tracker" and spec.front != "accelerate",
        "BatchNorm needs two samples": spec.buffers == "batchnorm"
        and spec.samples % (spec.world * BATCH)
        and not spec.drop_last,
        "Trainer validates with each rank's own buffers": spec.front == "trainer"
        and spec.buffers == "batchnorm"
        and validates,
        "DDP shares no buffers under manual optimization": spec.front == "lightning"
        and spec.second_optimizer != "none"
        and (spec.buffers == "counter" or (spec.buffers == "batchnorm" and validates)),
        "FSDP2's ranks need one seed, and would draw the same batches": spec.shards
        and (spec.loader, spec.seeding, spec.by_hand) == ("none", "none", False),
        "DDP's ranks would round differently": spec.optimizer == "rounding"
        and (spec.seeding != "common" or spec.loader == "none"),
        "DDP's ranks would shrink or average different weights": spec.seeding == "none"
        and spec.ema
        and not has_loop,
        "the oracle cannot repeat a step of two out of three replicas": spec.replicas > 2
        and not (spec.waits or is_local or spec.planned_batch),
        "a frozen replica only delays a job that waits for it": kinds & {"freeze", "hang", "late start"}
        and spec.waits,
        "a job needs checkpoints to survive the loss of all replicas": not (
            spec.checkpoint_every or spec.snapshots or spec.own_resume
        )
        and any(fault.hits_all for fault in spec.faults),
        "the victim does not exist": any(fault.victim >= spec.replicas for fault in spec.faults),
        "an epoch needs two steps": spec.steps_per_epoch < 2,
    }
    return [reason for reason, applies in reasons.items() if applies]


def _against_local_options(spec: Spec) -> dict[str, object]:
    """Return the reasons that concern `by_hand` and its features, each with whether it applies."""
    of_diloco = spec.fragments, spec.delay, spec.alpha, spec.drops_overlap, spec.outer
    has_options = of_diloco != ("one", 0, 0, False, "default")
    needs_counter = spec.scheduler in ("head", "tail", "count") or spec.objects
    needs_counter = needs_counter or spec.outer_scheduler or spec.counts_first
    has_fault = any(fault.phase or fault.kind in ("hang", "late start") for fault in spec.faults)
    has_feature = has_options or has_fault or spec.state != "none" or spec.scheduler in ("head", "tail")
    return {
        "this feature needs local training by hand": not spec.by_hand
        and (has_feature or spec.outer_scheduler or spec.counts_first),
        "only local training is done by hand": spec.by_hand and spec.local == "none",
        "LocalSGD has none of DiLoCo's options": spec.local == "LocalSGD" and has_options,
        "a list of outer optimizers needs a list of modules": spec.outer == "per fragment"
        and spec.fragments != "modules",
        "an outer scheduler needs the script's outer optimizer": spec.outer_scheduler
        and spec.outer == "default",
        "the script must register what it advances": spec.by_hand
        and needs_counter
        and spec.state not in ("objects", "callbacks"),
        "the template accumulates only with the script's own loaders": spec.by_hand
        and (spec.loader, spec.accumulate > 1) == ("ftkit", True),
        "a late start is the first fault": any(fault.kind == "late start" for fault in spec.faults[1:]),
    }


def _against_planned_batch(spec: Spec) -> dict[str, object]:
    """Return the reasons that concern `planned_batch`, each with whether it applies."""
    is_resized = spec.resumes_on != "same"
    has_own_order = spec.seeding == "none" or spec.loader in ("generator", "counting stream")
    return {
        "the template for another number of machines has a planned batch and several replicas": (
            (is_resized or spec.plan != "replicas") and not (spec.planned_batch and spec.replicas > 1)
        ),
        "a resume needs a last fault that ends all replicas": is_resized
        and not (spec.faults and spec.faults[-1].hits_all),
        "replicas beyond the plan would be spares": (spec.plan, spec.resumes_on) == ("replicas", "more"),
        "the script's own checkpoint lacks the plan": is_resized
        and spec.plan == "replicas"
        and spec.own_resume,
        "planned_batch refuses this": spec.planned_batch
        and (
            spec.local != "none"
            or spec.loader in ("ftkit", "none")
            or (spec.divides_stream and spec.replicas > 1)
            or (spec.persistent_workers and spec.loader in UNDECLARED)
        ),
        "the script's own checkpoint lacks the job's seed or the loader's": spec.planned_batch
        and (spec.front, spec.own_resume) == ("plain", True)
        and has_own_order,
        "Lightning's own resume loses a step of this scheduler": spec.planned_batch
        and (spec.front, spec.own_resume, spec.scheduler) == ("lightning", True, "plateau"),
    }


def draw(seed: int) -> Spec:
    """Return the spec of a seed. Two thirds of all seeds use ftkit's default settings.

    CI runs fresh seeds, so they keep to the features that many seeds have passed. `pairs.py` has the rest.
    """
    dice = random.Random(seed)
    front = dice.choices(FRONTS, (4, 3, 2, 2, 2))[0]
    is_default = seed % 3 > 0
    spec = Spec(front=front, loader="sequential")
    if not is_default:
        waits = dice.random() < 0.6
        join = dice.choice([*JOINS][not waits :])
        spec = changed(spec, join=join, waits=waits, replicas=dice.choice((2, 2, 3)) if waits else 2)

    def some(options: tuple[str, ...], chance: float) -> tuple[str, ...]:
        return tuple(option for option in options if dice.random() < chance)

    def chance(probability: float) -> bool:
        return dice.random() < probability

    ranks = 2 if spec.replicas == 2 and chance(0.12) else 1
    whole = spec.replicas * ranks * BATCH
    spec = changed(spec, ranks=ranks, samples=whole * dice.choice((4, 5, 7)))
    # Each choice is kept only if it fits the earlier ones, so that rare front ends get all their features.
    for name, value in {
        "loader": dice.choice(("sampler", "sampler", "shuffle", "shuffle", "generator", "stream", "none")),
        "seeding": dice.choice(("none", "none", "common", "rank")),
        "samples": spec.samples + dice.choice((0, 0, 0, 1, 5)),
        "drop_last": chance(0.25),
        "workers": int(chance(0.08)),
        "epochs": dice.choice((3, 4)),
        "accumulate": dice.choice((1, 1, 2, 3)),
        "optimizer": dice.choice(("sgd", "adamw", "rounding")),
        "head": some(WORK, 0.2),
        "tail": some(WORK[:3], 0.2) + some(WORK[3:4], 0.6) + some(WORK[4:], 0.25),
        "scheduler": dice.choice(("none", "step", "step", "epoch", "plateau", "count", "index")),
        "scales_rate": chance(0.2),
        "clips": chance(0.3),
        "values": some(VALUES, dice.choice((0, 0.3, 0.6))),
        "ema": chance(0.35),
        "buffers": dice.choice(("none", "none", "batchnorm", "counter")),
        "hooks": some(("gradient", "update"), 0.2),
        "stops_early": chance(0.3),
        "logger": dice.choice(("none", "file", "best", "tracker", "tracker")),
    }.items():
        new = changed(spec, **{name: value})
        spec = spec if _has_rare_stream(new) else new
    if spec.loader == "sequential" and chance(0.6):
        spec = changed(spec, loader="shuffle")
    return changed(_with_faults(spec, dice), renews_loader=chance(0.25) and front in OWN_LOOP)


def _has_rare_stream(spec: Spec) -> bool:
    has_options = spec.workers or spec.accumulate > 1 or spec.drop_last
    return spec.loader == "stream" and bool(has_options or spec.front not in ("plain", "accelerate"))


def _with_faults(spec: Spec, dice: random.Random) -> Spec:
    per_epoch = spec.steps_per_epoch
    step = 0
    for _ in range(dice.choice((1, 1, 2, 3))):
        step += dice.randint(1, per_epoch + 1)
        if dice.random() < 0.4:  # The last step of an epoch, or the code between two epochs.
            step = per_epoch * math.ceil(step / per_epoch) - dice.choice((0, 0, 1))
        kind = dice.choices(
            ("kill", "error", "sigterm", "freeze", "total loss", "preemption"), (8, 3, 2, 1, 3, 2)
        )[0]
        delay = dice.randrange(30 if spec.front in OWN_LOOP else 15)
        fault = Fault(kind, max(step, 1), delay, dice.randrange(spec.replicas), dice.choice((1, 1, 2, 5)))
        every = spec.checkpoint_every or dice.choice((1, 2, per_epoch)) * fault.hits_all
        spec = changed(spec, faults=(*spec.faults, fault), checkpoint_every=every)
    return spec


def changed(spec: Spec, **changes: object) -> Spec:
    """Return the spec with these changes, or without them if they would make it invalid."""
    new = Spec(**vars(spec) | changes)
    return spec if objection(new) else new
