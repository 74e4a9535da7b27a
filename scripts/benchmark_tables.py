"""Define the tables of the benchmarks: the command of each row, and the results that its cells show."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from typing import Any, NamedTuple


class Row(NamedTuple):
    """A row of a table. `flags` extend the table's command, and `pick` selects the row's results."""

    label: str
    flags: str = ""
    pick: Callable[[Any], Any] = lambda results: results


class Table(NamedTuple):
    """A table. `columns` maps each heading to a format string for a row's results."""

    command: str
    mode: str
    """The end of the caption's sentence "ftkit ran ...". It says whether the job had a plan."""
    first: str
    columns: dict[str, str]
    rows: dict[str, Row]

    @property
    def heads(self) -> list[str]:
        """The headings of all columns."""
        return [self.first, *self.columns]

    def command_of(self, row: Row) -> str:
        """Return the command that measures a row."""
        return f"{self.command} {row.flags}".strip()

    def cells(self, results: dict[str, Any]) -> list[str]:
        """Format the results of a row."""
        return [text.format(**results) for text in self.columns.values()]


def _where(part: str, **values: object) -> Callable[[Any], Any]:
    return lambda results: next(row for row in results[part] if values.items() <= row.items())


def _one_group(results: Any) -> Any:
    """Return the results of a system. Its lost time includes the cost of the saves between two kills."""
    (row,), kills = results["rows"], results["each"]
    lost_s = statistics.fmean(kill["pause_s"] for kill in kills) - row["step_ms"] / 1e3
    for failure in ("process", "host"):
        row[failure] = statistics.median(kill["back_after_s"] for kill in kills if kill["failure"] == failure)
    return {**row, "total_s": lost_s + results["kill_every_s"] * row["saving_percent"] / 100}


def _of_trace(system: str) -> Callable[[Any], Any]:
    """Return a function that picks a system's times, less the floor, which no system can avoid."""

    def pick(results: Any) -> Any:
        row, floor_s = _where("rows", system=system)(results), results["floor_spread_s"][0]
        peer = _where("rows", system="torchft")(results)
        lost_s, total_s = row["lost_s"] - floor_s, row["total_s"] - floor_s
        ratios = {
            "ratio": lost_s / (peer["lost_s"] - floor_s),
            "total_ratio": total_s / (peer["total_s"] - floor_s),
        }
        return {**row, **ratios, "lost_s": lost_s, "total_s": total_s}

    return pick


def _of_plan(system: str) -> Callable[[Any], Any]:
    """Return a function that picks a system's times, and what makes its final model depend on the faults."""

    def pick(results: Any) -> Any:
        row = _of_trace(system)(results)
        # Only ftkit ties the random numbers of a batch to that batch.
        with_same_batches = "no" if system.startswith("ftkit-plan") else "through its random numbers"
        return row | {"depends": with_same_batches if row["keeps_its_batches"] else "yes"}

    return pick


def _causes_of(system: str) -> Callable[[Any], Any]:
    of_row, of_causes = (_where(part, system=system) for part in ("rows", "causes"))
    return lambda results: of_row(results) | of_causes(results)


def _lost_time_of(system: str, figure: str = "lost_s") -> Callable[[Any], Any]:
    """Return a function that picks one of a system's lost times, less the floor."""
    return lambda results: {
        "lost_s": _where("rows", system=system)(results)[figure] - results["floor_spread_s"][0]
    }


def _systems_with_restart(restart_s: int) -> Callable[[Any], Any]:
    return lambda results: {
        label: _where("rows", system=system, restart_s=restart_s)(results)
        for system, label in _MODELLED.items()
    }


def _ranged(name: str, digits: int = 2) -> str:
    """Return the format string for a result that holds a median, a minimum and a maximum."""
    return "{} ({} to {})".format(*(f"{{{name}[{index}]:.{digits}f}}" for index in range(3)))


_GOODPUT = "python -m scripts.bench goodput --return-after 0"
_REPLAY = "python -m scripts.bench goodput --trace build/piece.csv --trials 1"
_REPLAYED = ("ftkit", "torchft", "torchrun")
_OF_KILLS = f"{_REPLAY} --failure kill --undisturbed 12"
_PLANS = {
    "ftkit": "ftkit, shrinking batch",
    "ftkit-plan1": "ftkit, 1 batch per machine",
    "ftkit-plan8": "ftkit, 8 batches per machine",
    "ftkit-plan32": "ftkit, 32 batches per machine",
    "torchft": "torchft, shrinking batch",
    "torchrun": "torchrun, shrinking batch",
    "torchrun-plan8": "torchrun, 8 batches per machine",
}
_WITH_ALL = f"{_OF_KILLS} --systems {','.join(_PLANS)}"
_TOTALS = {
    "Time lost, s": "{lost_s:,.0f}",
    "Time lost over torchft's": "{ratio:.2f}",
    "Usual step with 32 nodes, ms": "{step_ms:,.0f}",
    "A node's CPU time in it, ms": "{step_cpu_ms:.1f}",
    "Overhead, s": "{overhead_s:,.0f} ± {overhead_margin_s:,.0f}",
    "Total, s": "{total_s:,.0f}",
    "Total over torchft's": "{total_ratio:.2f}",
}
_MODELLED = {"ftkit-plan8": "ftkit", "torchrun-plan8": "torchrun", "torchft": "torchft"}
_PARTS = {
    "Time lost in faults, s": "lost_s",
    "Overhead, s": "overhead_s",
    "Idle passes, s": "idle_s",
    "Total, s": "total_s",
}
_CALCULATE = "python scripts/trace_model.py calculate build/p3-trace.csv"
_RESTARTS_S = (5, 15, 60)
_MODELS = "python -m scripts.bench models --pairs 10"
_ARCHITECTURES = {
    f"{model}/{system}": Row(system, f"--model {model}", _where("rows", system=system))
    for model in ("distilgpt2", "lora", "moe")
    for system in ("ftkit", "torchft")
}
_SHRINKING = "with the shrinking batch, `planned_batch=False`"
_AS_IN_ROWS = "with a plan, except where a row says that the batch shrinks"
_KILLED = ("ftkit", "torchft", "torchrun", "ftkit-cold", "torchft-cold")
_INTERFACES = {
    "plain": "Plain loop",
    "gan": "GAN",
    "fsdp2": "FSDP2",
    "lightning": "Lightning",
    "fabric": "Fabric",
    "trainer": "Trainer",
    "accelerate": "Accelerate",
    "diloco": "DiLoCo",
}
_PHASES = ("start", "step", "slow_loader", "epoch", "evaluation", "checkpoint", "resume", "memory")

TABLES = {
    "loss": Table(
        "python scripts/loss_curve.py --trace build/p3-trace.csv --seeds 1 --plot docs/site/loss.svg",
        _AS_IN_ROWS,
        "Run",
        {
            "Samples": "{samples:,}",
            "Machine time, in passes": "{passes:,}",
            "Loss after all steps": "{loss[0]:.3f}",
            "Loss after equal samples": "{loss_at_equal_samples[0]:.3f}",
        },
        {
            system: Row(label, pick=_where("rows", system=system))
            for system, label in {
                "ddp": "DDP without faults",
                "undisturbed": "ftkit without faults",
                "planned": "ftkit with faults and the planned batch",
                "shrinking": "ftkit with faults and a shrinking batch",
            }.items()
        },
    ),
    "trace": Table(
        _WITH_ALL, _SHRINKING, "System", _TOTALS, {name: Row(name, "", _of_trace(name)) for name in _REPLAYED}
    ),
    "plans": Table(
        _WITH_ALL,
        _AS_IN_ROWS,
        "System",
        {
            "Time lost in faults, s": "{lost_s:,.0f}",
            "Overhead, s": "{overhead_s:,.0f} ± {overhead_margin_s:,.0f}",
            "Idle passes, s": "{idle_s:,.0f}",
            "Total, s": "{total_s:,.0f}",
            "The final model depends on the faults": "{depends}",
        },
        {name: Row(label, pick=_of_plan(name)) for name, label in _PLANS.items()},
    ),
    "separate": Table(
        _CALCULATE,
        "with a plan of 8 batches per machine",
        "Restart",
        {
            **{f"{label}, s": f"{{{label}[total_s]:,.0f}}" for label in _MODELLED.values()},
            "ftkit over torchrun": "{ftkit[over_torchrun]:.2f}",
            "The same without idle passes": "{ftkit[without_idle_over_torchrun]:.2f}",
        },
        {f"{seconds}": Row(f"{seconds} s", pick=_systems_with_restart(seconds)) for seconds in _RESTARTS_S},
    ),
    "calculated": Table(
        _CALCULATE,
        "with a plan of 8 batches per machine",
        "Calculated",
        {head: f"{{{name}:,.0f}}" for head, name in _PARTS.items() if name != "total_s"},
        {
            f"{restart_s}/{name}": Row(
                f"{label}, restarts of {restart_s} s", "", _where("rows", system=name, restart_s=restart_s)
            )
            for restart_s in _RESTARTS_S
            for name, label in _MODELLED.items()
        },
    ),
    "checked": Table(
        "python scripts/trace_model.py check build/piece.csv --nodes 5",
        "with a plan of 8 batches per machine",
        "Calculated / measured",
        {
            **{head: f"{{calculated_{name}:,.0f}} / {{{name}:,.0f}}" for head, name in _PARTS.items()},
            "Error of the total": "{deviation:+.0%}",
        },
        {name: Row(label, pick=_where("rows", system=name)) for name, label in _MODELLED.items()},
    ),
    "parts": Table(
        "python scripts/parts.py",
        "with a plan of 8 batches per replica",
        "Model",
        {
            "Step of torch, ms": "{torch_step_ms:,.0f}",
            "ftkit's step over it": _ranged("over_torch"),
            "Extra time per part, ms": _ranged("extra_per_part_ms"),
        },
        {
            "step": Row("distilgpt2 on two replicas", "step"),
            "part": Row("24 small blocks on one replica", "part"),
        },
    ),
    "uneven": Table(
        "python scripts/parts.py uneven --pairs 3",
        "with a plan of 4 batches per replica",
        "System",
        {"Mean step, ms": "{step_ms:,}", "Over DDP's": _ranged("over_ddp")},
        {
            way: Row(label, pick=_where("rows", way=way))
            for way, label in {
                "ddp": "DDP",
                "sorted_ddp": "DDP with a sorting sampler",
                "ftkit": "ftkit with `lengths`",
            }.items()
        },
    ),
    "causes": Table(
        _WITH_ALL,
        _SHRINKING,
        "System",
        {
            "Setup, s": "{setup_s:,.0f}",
            "Joiner's wait, s": "{joiners_wait_s:,.0f}",
            "Detection, s": "{detection_s:,.0f}",
            "Transfer, s": "{transfer_s:,.0f}",
            "Repeated work, s": "{repeated_work_s:,.0f}",
            "Regrouping, s": "{regrouping_s:,.0f}",
            "Samples skipped or repeated": "{samples_lost_or_repeated}",
        },
        {name: Row(name, pick=_causes_of(name)) for name in _REPLAYED},
    ),
    "link": Table(
        f"{_OF_KILLS} --systems ftkit,torchft --state-mib 4 --transfer-ms 1000",
        _SHRINKING,
        "System",
        _TOTALS,
        {name: Row(name, pick=_of_trace(name)) for name in ("ftkit", "torchft")},
    ),
    "faults": Table(
        f"{_REPLAY} --undisturbed 2",
        _SHRINKING,
        "Case",
        {"Time lost, s": "{lost_s:,.0f}"},
        {
            "silence/ftkit": Row(
                "Silence, ftkit", "--failure silence --systems ftkit,torchft", _lost_time_of("ftkit")
            ),
            "silence/torchft": Row(
                "Silence, torchft", "--failure silence --systems ftkit,torchft", _lost_time_of("torchft")
            ),
            "default/kills": Row(
                "Kills, ftkit's defaults", "--systems ftkit-default", _lost_time_of("ftkit-default")
            ),
            "default/notices": Row(
                "Notices, ftkit's defaults",
                "--systems ftkit-default",
                _lost_time_of("ftkit-default", "lost_with_notices_s"),
            ),
        },
    ),
    "kills": Table(
        f"{_GOODPUT} --failure both --kills 6 --kill-every 60 --undisturbed 8 --systems {','.join(_KILLED)}",
        "with a plan of one batch per replica",
        "System",
        {
            "Mean time lost in a kill, s": "{lost_s:.2f}",
            "A killed process, s": _ranged("process_lost_s"),
            "A lost host, s": _ranged("host_lost_s"),
            "Pause, s": "{pause_s:.2f}",
            "Time until the victim trains, s": "{back_after_s:.1f}",
            "Throughput": "{share_percent:.1f}%",
        },
        {system: Row(system, pick=_where("rows", system=system)) for system in _KILLED},
    ),
    "group": Table(
        f"{_GOODPUT} --groups 1 --failure both --kills 2 --state-mib 512 --kill-every 60 --undisturbed 12",
        "without a plan, `planned_batch=False`",
        "System",
        {
            "Step, ms": "{step_ms}",
            "Saving": "{saving_percent:.1f}%",
            "Rank, s": "{process:.1f}",
            "Host, s": "{host:.1f}",
            "Time lost, s": "{total_s:.1f}",
            "Read, MiB": "{read_mib:.0f}",
        },
        {
            f"{system}-{storage}": Row(f"{label}, {storage}", f"--systems {system}{limit}", _one_group)
            for storage, limit in (("fast", ""), ("throttled", " --storage-mib-s 20"))
            for system, label in (
                ("ftkit", "Snapshots"),
                ("ftkit-stored", "Checkpoints"),
                ("torchrun", "DCP"),
            )
        },
    ),
    "models": Table(
        _MODELS,
        "with a plan of one batch per replica",
        "System",
        {
            "Step over DDP's": _ranged("step_over_ddp"),
            "Memory over DDP's": "{peak_over_ddp:.2f}",
            "Batches lost in a join": "{join_lost_batches[0]:.1f}",
        },
        _ARCHITECTURES,
    ),
    "joins": Table(
        _MODELS,
        "with a plan of one batch per replica",
        "System",
        {
            "DDP": "{ddp_step_ms:,} ms, {ddp_peak_mib:,} MiB",
            "CPU time": _ranged("cpu_over_ddp"),
            "Memory in joins": "{peak_in_joins_over_ddp:.2f}",
            "Kill": _ranged("kill_over_usual", 1),
            "Join": _ranged("join_over_usual", 1),
            "Time to contribute, s": "{contributes_after_s[0]:.1f}",
        },
        _ARCHITECTURES,
    ),
    "lightning": Table(
        "python -m scripts.bench lightning --pairs 10",
        "with a plan of one batch per replica",
        "Model",
        {
            "Step, ms": "{step_p50_ms:.1f}",
            "Over torch's": _ranged("ratio_interval"),
            "A rank's CPU time, ms": "{step_cpu_ms:.1f}",
            "That time over torch's": _ranged("cpu_ratio_interval"),
        },
        {"lightning": Row("Lightning, against its DDP strategy")},
    ),
    "phases": Table(
        "python -m scripts.bench phases",
        "with the default plan, which DiLoCo does not have",
        "Script and model",
        {phase.replace("_", " ").capitalize(): f"{{{phase}:.2f}}" for phase in _PHASES},
        {
            f"{size}/{interface}": Row(
                f"{label}, {size}", pick=_where("rows", input=size, interface=interface)
            )
            for size in ("large", "small")
            for interface, label in _INTERFACES.items()
        },
    ),
    "transfer": Table(
        "python -m scripts.bench transfer --sizes 1024",
        "without a training job",
        "Transport",
        {
            "GB/s": "{gb_s:.1f} ({gb_s_min:.1f} to {gb_s_max:.1f})",
            "Receiver's extra memory": "{extra_memory_receiver:.0%}",
        },
        {
            method: Row(label, pick=_where("results", method=method))
            for method, label in {
                "raw1": "A plain socket",
                "http": "ftkit, HTTP with checksums",
                "gloo": "ftkit, gloo",
                "torchft_http": "torchft, HTTP",
                "torchft_http_4_chunks": "torchft, HTTP in 4 chunks",
                "torchft_gloo": "torchft, gloo",
            }.items()
        },
    ),
    "lanes": Table(
        "python scripts/lanes.py --at 2000",
        _SHRINKING,
        "Files",
        {
            "Documents": "{documents:,}",
            "Lost": "{lost}",
            "Repeated": "{repeated}",
            "Read over trained": "{read_over_trained:.2f}",
            "Replayed after a join": "{join_replays:,}",
            "Replayed after a resume": "{resume_replays:,}",
        },
        {
            kind: Row(label, pick=_where("rows", format=kind))
            for kind, label in {"parquet": "Parquet", "tar": "WebDataset"}.items()
        },
    ),
    "checkpoint": Table(
        "python -m scripts.bench checkpoint --sizes 1024 --rounds 0",
        _SHRINKING,
        "Method",
        {
            "Stall, s": "{stall_s:.2f}",
            "Durable, s": "{durable_s:.2f}",
            "Extra memory, MiB": "{extra_mib:.0f}",
            "Resume, s": "{resume_s:.2f}",
        },
        {
            name: Row(name, pick=_where("rows", method=name))
            for name in ("torch.save", "dcp.save", "dcp.async_save", "ftkit")
        },
    ),
    "tensors": Table(
        "python scripts/many_tensors.py",
        _SHRINKING,
        "Weights",
        {
            "Step over DDP": "{over_ddp:.2f}",
            "Checkpoint, s": "{checkpoint_s:.2f}",
            "Over `torch.save`": "{over_torch_save:.2f}",
            "Background checkpoint, s": "{background_s:.2f}",
            "Heal, s": "{heal_s:.2f}",
            "Join's pause, steps": "{join_over_step:.1f}",
        },
        {f"{num}": Row(f"{num:,}", pick=_where("rows", tensors=num)) for num in (500, 5000)},
    ),
    "local": Table(
        "python -m scripts.bench local --trials 1",
        "with DiLoCo, which has no plan",
        "Rounds",
        {
            "Step over a step without peers": "{ratio_alone:.2f}",
            "Bytes per step": "{bytes_per_step:,}",
            "The same with DDP": "{bytes_per_step_ddp:,}",
            "Pause after a kill in a round, ms": "{pause_kill_in_round_ms:.0f}",
            "Steps lost": "{inner_steps_lost}",
        },
        {"float": Row("Every 50 steps", "--sync-every 50")},
    ),
    "far": Table(
        "python -m scripts.bench local --sync-every 50 --quantize int8 --steps 300",
        "with DiLoCo, which has no plan",
        "Link",
        {
            "Tokens per second": "{tokens_per_s:,.0f}",
            "The same with DDP": "{tokens_per_s_ddp:,.0f}",
            "Held-out loss": "{held_out_loss:.2f}",
            "DDP's loss": "{held_out_loss_ddp:.2f}",
        },
        {"slow": Row("Slow and distant", "--link 100mbit --delay 50ms")},
    ),
    "scale": Table(
        "python scripts/scale.py --steady 15 --deaths 3 --joiners 50",
        "without a training job",
        "Job",
        {
            "Idle: requests per second": "{steady_requests_per_s:.0f}",
            "Idle: etcd's share of a core": "{steady_etcd_cpu:.0%}",
            "Death: requests": "{death_requests:,.0f}",
            "Death: bytes": "{death_bytes:,.0f}",
            "Death: CPU time of all replicas, s": "{death_keeper_cpu_s:.1f}",
            "Death: the proposer's CPU time, s": "{death_proposer_cpu_s:.2f}",
            "Death: time, s": "{death_p50_s:.2f}",
            "Join: time, s": "{join_s:.1f}",
        },
        {
            f"{num}": Row(f"{num:,} replicas", f"--members {num}", _where("rows", members=num))
            for num in (100, 1000)
        },
    ),
    "ranks": Table(
        "python scripts/scale_ranks.py",
        "without a training job",
        "Job",
        {
            "Rendezvous, s": "{rendezvous_s:.1f}",
            "The store's CPU time, s": "{store_cpu_s:.1f}",
            "Vote, ms": "{vote_ms:.0f}",
            "First transfer, s": "{transfer_s:.1f}",
            "Most copies sent by one process": "{most_copies_sent:.1f}",
        },
        {"1024": Row("1,024 ranks; 64 replicas with 16 MiB in the transfer")},
    ),
}
