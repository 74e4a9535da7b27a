"""Make wrong ports: break one rule of docs/tutorial.md in a right port that the generator has rendered.

A mistake is a list of edits to the port's source. It applies to each front end for which it has edits.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from tests.generated import render
from tests.generated.spec import FRONTS, OWN_LOOP, Spec, changed, objection

Edits = tuple[tuple[str, str], ...]
"""Pairs of a regular expression, which must match, and its replacement."""


@dataclass(frozen=True)
class Mistake:
    name: str
    rule: int
    """What the rule concerns: 1 `prepare`, 2 the loop's counters, 3 the state, 4 the rank, 5 the writer,
    6 common decisions, 7 failed steps."""
    script: str
    """The right port in which the mistake is made; see `SCRIPTS`."""
    advice: str
    """A regular expression that matches advice which names this mistake."""
    edits: dict[str, Edits]
    """The edits, by the names of the front ends to which they apply."""
    in_original: bool = False
    """Whether the original has the edits too. Under DDP they are no mistake."""


@dataclass(frozen=True)
class Port:
    """A script to check, with its original."""

    name: str
    spec: Spec
    source: str
    original: str
    mistake: Mistake | None = None


_USUAL = {"samples": 48, "seeding": "rank", "augments": True, "optimizer": "adamw"}
SCRIPTS = {
    "averaged": {"scheduler": "step", "ema": True, "scales_rate": True, "clips": True, "logger": "file"},
    "validated": {"epochs": 4, "tail": ("validate",), "stops_early": True, "logger": "best"},
    "annealed": {"head": ("anneal",), "tail": ("shrink", "validate"), "scheduler": "plateau"},
    "counted": {"scheduler": "count", "values": ("number", "array")},
    "indexed": {"scheduler": "index", "accumulate": 2, "samples": 96, "buffers": "batchnorm"},
    "stepped": {"loader": "none", "seeding": "common", "scheduler": "count"},
}
"""The right ports. Each front end gets those features of a script that it can have."""

_OWN, _ALL = " ".join(OWN_LOOP), " ".join(FRONTS)
_RANK, _WORLD = 'int(os.environ.get("RANK", 0))', 'int(os.environ.get("WORLD_SIZE", 1))'
_IS_MAIN = r"manager.is_checkpoint_writer\(\)|accelerator.is_main_process|fabric.is_global_zero"
_IS_MAIN += "|trainer.is_global_zero|state.is_world_process_zero|args.should_save"
_LOOP = r"(?m)^(?=for (?:epoch|step) in)"
_WRITER = "writer|is_main_process|is_global_zero|is_world_process_zero"
_STATE = r"state=|register_state|register_for_checkpointing|state_dict|`state`"
_PREPARE = r"prepare|setup"
_NO_METHODS = (r"(?s)    def state_dict.*?\n\n\n", "\n")
_WITHOUT_STATS = {
    _OWN: ((r'manager.register_state\({"stats": stats}\)\n', ""),),
    "lightning trainer": (_NO_METHODS,),
}


def _before_training(line: str) -> dict[str, tuple[str, str]]:
    """Return the edit of each front end that runs a line once before the loop. MAIN is the writer's test."""

    def hook(signature: str, test: str) -> tuple[str, str]:
        body = line.replace("MAIN", test).replace("@", "self.").replace("\n", "\n        ")
        return r"(?=    def on_(?:train_)?epoch_end)", f"    def {signature}:\n        {body}\n\n"

    def plain(test: str) -> tuple[str, str]:
        return _LOOP, line.replace("MAIN", test).replace("@", "") + "\n"

    return {
        "plain": plain("manager.is_checkpoint_writer()"),
        "accelerate": plain("accelerator.is_main_process"),
        "fabric": plain("fabric.is_global_zero"),
        "lightning": hook("on_train_start(self, trainer, module)", "trainer.is_global_zero"),
        "trainer": hook("on_init_end(self, args, state, control, **_)", "state.is_world_process_zero"),
    }


def _own(front: str) -> str:
    return "" if front in OWN_LOOP else "self."


MISTAKES = (
    Mistake(
        "world-size-from-environment",
        4,
        "averaged",
        "world size|planned_replicas|num_processes|world_size",
        {f"{_OWN} lightning": ((r"(?i)(rate = 0.02 \* ).*", rf"\1{_WORLD}"),)},
    ),
    Mistake(
        "set-epoch-under-if-distributed",
        4,
        "averaged",
        "set_epoch",
        {"plain": ((r"(sampler.set_epoch\(epoch\))", r"if dist.is_initialized():\n        \1"),)},
    ),
    Mistake(
        "unprepared-scheduler",
        1,
        "averaged",
        "scheduler",
        {_OWN: ((r"(?m)^.*(prepare\(.*scheduler|setup_scheduler\().*\n", ""),)},
    ),
    Mistake(
        "unprepared-plateau",
        1,
        "annealed",
        "scheduler",
        {_OWN: ((r"(?m)^.*(prepare|setup_scheduler|checkpointing)\(.*scheduler\)\n", ""),)},
    ),
    Mistake(
        "unprepared-loader",
        1,
        "validated",
        rf"loader.*({_PREPARE})|({_PREPARE}).*loader",
        {_OWN: ((r"(?m)^loader = (ftkit|accelerator|fabric)\..*\n", ""),)},
    ),
    Mistake(
        "prepared-loader-unused",
        1,
        "counted",
        rf"loader.*({_PREPARE})|({_PREPARE}).*loader",
        {_OWN: ((r"(?m)^loader = (?=(ftkit|accelerator|fabric)\.)", ""),)},
    ),
    Mistake(
        "length-of-unprepared-loader",
        4,
        "averaged",
        r"len\(loader\)|length",
        {_OWN: ((r"(?m)^(loader = (?:ftkit|accelerator|fabric)\..*\n)(total_steps.*\n)", r"\2\1"),)},
    ),
    Mistake(
        "unregistered-ema",
        3,
        "averaged",
        _STATE,
        {_OWN: ((r"(?m)^.*register.*ema.*\n", ""),), "lightning trainer": (_NO_METHODS,)},
    ),
    Mistake("unregistered-patience", 3, "validated", _STATE, _WITHOUT_STATS),
    Mistake("unregistered-temperature", 3, "annealed", _STATE, _WITHOUT_STATS),
    Mistake("range-of-epochs", 2, "counted", r"\.epochs", {_OWN: ((r"in \S+\.epochs\(", "in range("),)}),
    Mistake("range-of-steps", 2, "stepped", r"\.steps", {"plain": ((r"in manager.steps\(", "in range("),)}),
    Mistake("enumerate", 2, "indexed", r"ftkit\.enumerate", {_OWN: ((r"ftkit.enumerate", "enumerate"),)}),
    Mistake(
        "own-step-counter",
        2,
        "counted",
        "current_step|global_step",
        {
            _OWN: (
                (_LOOP, "step = 0\n"),
                (r"manager.current_step\(\)", "step"),
                (r"( +)(optimizer.zero_grad\(\))", r"\1\2\n\1step += 1"),
            ),
            "lightning": (
                (r"(?m)^(?=class Classifier)", "steps = itertools.count()\n\n\n"),
                (r"(?m)^(?=import lightning)", "import itertools\n"),
                (r"self.global_step", "next(steps)"),
            ),
        },
    ),
    Mistake(
        "ema-before-the-update",
        7,
        "averaged",
        "committed|on_train_batch_end|on_step_end",
        {
            "lightning": (
                (r"    def on_train_batch_end.*\n.*\n", ""),
                (r"(def training_step.*\n)", r"\1        update_ema()\n"),
            ),
            "trainer": (("on_step_end", "on_step_begin"),),
        },
        in_original=True,
    ),
    Mistake("rank-zero", 5, "validated", _WRITER, {_ALL: ((_IS_MAIN, f"{_RANK} == 0"),)}),
    Mistake("rank-zero-logs", 5, "averaged", _WRITER, {_ALL: ((_IS_MAIN, f"{_RANK} == 0"),)}),
    Mistake(
        "writer-asked-once",
        5,
        "averaged",
        _WRITER,
        {
            front: ((_IS_MAIN, f"{_own(front)}is_main"), edit)
            for front, edit in _before_training("@is_main = MAIN").items()
        },
    ),
    Mistake(
        "logger-of-first-writer",
        5,
        "averaged",
        f"{_WRITER}|first use",
        {
            front: ((r"file=log_file\(\)", f"file={_own(front)}lines"), edit)
            for front, edit in _before_training("if MAIN:\n    @lines = log_file()").items()
            if front != "trainer"  # A new writer repeats `on_train_begin`.
        },
    ),
    Mistake(
        "writer-changes-model",
        5,
        "annealed",
        _WRITER,
        {
            front: ((r"(?m)^( +)shrink\(\)", rf"\1if {test}:\n\1    shrink()"),)
            for front, test in zip(OWN_LOOP, _IS_MAIN.replace("\\", "").split("|"), strict=False)
        },
    ),
    Mistake(
        "dropped-all-reduce",
        6,
        "counted",
        "average_metrics|all_?reduce|collective|averaged",
        {_OWN: ((r"(def average\(loss\):\n).*", r"\1    return loss.item()"),)},
    ),
    Mistake(
        "validation-on-the-writer",
        6,
        "annealed",
        "every replica|all replicas",
        {
            front: ((r"= validate\(\)", f"= validate() if {test} else math.inf"),)
            for front, test in zip(OWN_LOOP, _IS_MAIN.replace("\\", "").split("|"), strict=False)
        },
    ),
    Mistake(
        "validation-of-own-samples",
        6,
        "annealed",
        "average|all data",
        {
            _OWN: (
                (
                    r"    return model\(features\[-24:\], labels\[-24:\]\)",
                    "    rows = slice(manager.participating_rank() - 24, None, manager.num_participants())\n"
                    "    return model(features[rows], labels[rows])",
                ),
            )
        },
    ),
    Mistake(
        "seed-plus-rank",
        4,
        "averaged",
        r"manager\.seed",
        {_ALL: ((r"[\w.]*manager.seed\(SEED\)", f"torch.manual_seed(SEED + {_RANK})"),)},
    ),
    Mistake(
        "common-seed-in-each-step",
        4,
        "stepped",
        r"manager\.seed",
        {"plain": ((r"manager.seed", "torch.manual_seed"),)},
    ),
    Mistake(
        "seed-before-the-loop",
        4,
        "stepped",
        r"manager\.seed",
        {"plain": ((r"    manager.seed.*\n", ""), (_LOOP, "manager.seed(SEED)\n"))},
    ),
)


def _spec(front: str, script: str, *, noisy: bool) -> Spec:
    spec = Spec(front=front, loader="sampler" if front == "plain" else "shuffle", noisy=noisy)
    for name, value in [*(_USUAL | SCRIPTS[script]).items()] * 2:  # One feature may need a later one.
        spec = changed(spec, **{name: value})
    assert not objection(spec)
    return spec


def _edited(source: str, edits: Edits) -> str:
    source = re.sub(r"(?m)^(?=import torch\n)", "import os\nimport torch.distributed as dist\n", source)
    for pattern, replacement in edits:
        source, count = re.subn(pattern, replacement, source)
        assert count, f"{pattern!r} does not match:\n{source}"
    for line in ("import os\n", "import torch.distributed as dist\n"):
        source = "".join(source.rsplit(line, 1)) if source.count(line) > 1 else source
    return render.tidy(source)


def first_stage(script: str) -> Port:
    """Return an original to which only the first three rules are applied. It keeps torch.distributed."""
    spec = _spec("plain", script, noisy=False)
    original = render.original(spec)
    defined = re.findall(r"(?m)^(\w+) = ", original)
    state = ", ".join(f'"{name}": {name}' for name in ("ema", "stats") if name in defined)
    objects = ", ".join(name for name in ("optimizer", "loader", "scheduler") if name in defined)
    edits = (
        (r"(?m)^(?=import torch\n)", "import ftkit\n"),
        (r"model = nn.parallel.*\n", ""),
        (_LOOP, f"manager = ftkit.Manager(state={{{state}}})\n"),
        (_LOOP, f"model, {objects} = ftkit.prepare(manager, net, {objects})\n"),
        (r"for (epoch|step) in range", r"for \1 in manager.\1s"),
    )
    source = _edited(original, edits).replace("enumerate(loader", "ftkit.enumerate(loader")
    source = source.replace("RATE * (1 - step /", "RATE * (1 - manager.current_step() /")
    return Port(f"first-stage-{script}", spec, source, original)


def ports() -> list[Port]:
    """Return all wrong ports and the right ones from which they come, with exact and with noisy gradients."""
    right: dict[str, Port] = {}
    wrong = []
    for noisy in (False, True):
        gradients = "noisy" if noisy else "exact"
        for mistake in MISTAKES:
            for fronts, edits in mistake.edits.items():
                for front in fronts.split():
                    spec = _spec(front, mistake.script, noisy=noisy)
                    name = f"{front}-right-{mistake.script}-{gradients}"
                    port = right.setdefault(name, Port(name, spec, render.port(spec), render.original(spec)))
                    wrong.append(
                        replace(
                            port,
                            name=f"{front}-{mistake.name}-{gradients}",
                            source=_edited(port.source, edits),
                            original=_edited(port.original, edits) if mistake.in_original else port.original,
                            mistake=mistake,
                        )
                    )
    return [*right.values(), *wrong]
