"""List, verify, export or copy the checkpoints in a directory.

These commands only read the directory, so they are safe while a job is writing to it. They need no etcd.

`export` leaves out values that are not dense tensors. An unsharded tensor subclass becomes its inner tensors,
such as `weight.scale`, and a sharded one is an error. With DiLoCo and LocalSGD, the command writes the global
parameters in float32. If DiLoCo has a list of fragments, the script must also put the whole model into
`state`.

A Hugging Face model becomes a folder for `from_pretrained`, unless FILE ends in .safetensors. The folder has
no tokenizer and no custom code. The checkpoints of ftkit 0.9 and earlier have no configuration for it.

`export --adapter` does not work for prompt tuning, nor for checkpoints of version 0.1.0. The folder holds
embeddings only if they are in `modules_to_save`.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ftkit.cli.flags import add_json
from ftkit.dashboard.text import table
from ftkit.errors import CheckpointDamaged, CheckpointError, CheckpointTooNew, ConfigError
from ftkit.telemetry.logs import plain

if TYPE_CHECKING:  # The package imports torch, which `--help` does not need.
    from ftkit.checkpoint.store import Checkpoint, CheckpointStore

EXAMPLES = """\
examples:
  ftkit checkpoint list s3://bucket/run-7                       show the checkpoints, newest first
  ftkit checkpoint verify s3://bucket/run-7                     read them and compare all checksums
  ftkit checkpoint export s3://bucket/run-7 model.safetensors   write the newest model as one file
  ftkit checkpoint export run-7 my-model                        write a folder for from_pretrained
  ftkit checkpoint export run-7 ema.safetensors --model ema --step 500
  ftkit checkpoint copy run-7 s3://archive/run-7 --step 500     copy one step with all that it needs

exit code: 0 on success, 1 if the store is unreachable, or if any action but `list` finds damage or no
checkpoint. `verify` also exits with 1 if a checkpoint is not finite.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the actions of `ftkit checkpoint` and their flags."""
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    actions.add_parser("list", help="show the checkpoints, newest first")
    actions.add_parser("verify", help="read the checkpoints and compare all checksums")
    export = actions.add_parser("export", help="write the model as one ordinary safetensors file")
    copy = actions.add_parser("copy", help="copy one checkpoint, with the files that it shares with others")
    for action in actions.choices.values():
        text = "the job's checkpoint_dir, or the folder of one checkpoint in it"
        action.add_argument("directory", metavar="DIR", help=text)
        action.add_argument("--step", type=int, metavar="N", help="use only the checkpoint of this step")
        add_json(action)
    copy.add_argument("target", metavar="TARGET", help="the directory or URL that receives the folder")
    export.add_argument("output", metavar="FILE", help="the local file or folder to write")
    export.add_argument("--model", metavar="NAME", help="the model to export, if the state has several")
    text = "write only the adapter of a PEFT model, or the one with this name, into the folder FILE"
    export.add_argument("--adapter", nargs="?", const="default", metavar="NAME", help=text)
    text = "keep `module.` and `_orig_mod.`, which wrappers and torch.compile add to the keys"
    export.add_argument("--keep-prefixes", action="store_true", help=text)


def run(args: argparse.Namespace) -> int:
    """Run the chosen action."""
    from ftkit.checkpoint.store import CheckpointStore

    store = CheckpointStore(args.directory)
    if not (found := _all(store)):
        store = CheckpointStore.for_reading(args.directory)
        store.refuse_renamed()
        found = _all(store)
    found = [one for one in found if args.step in (None, one.step)]
    nothing = f"{store.url} contains no checkpoint" + ("" if args.step is None else f" of step {args.step}")
    if not found and args.action != "list":
        raise CheckpointError(nothing)
    if args.action == "export":
        return _use_best(store, found, partial(_export, store, args), "export")
    if args.action == "copy":
        return _use_best(store, found, partial(_copy, store, CheckpointStore(args.target), args.json), "copy")
    is_verify = args.action == "verify"
    rows = [_row(one, _verify(store, one) if is_verify else one.problem) for one in found]
    if args.json:
        print(json.dumps({"directory": store.url, "checkpoints": rows}))
    else:
        print(_as_text(rows, "verified" if is_verify else "complete") if rows else nothing)
    return int(is_verify and any(row["problem"] or row["non_finite"] for row in rows))


def _all(store: CheckpointStore) -> list[Checkpoint]:
    """Return the checkpoints, newest first. One that has lost its manifest is placed by its step."""
    found = store.checkpoints()
    for lost in store.lost():
        found.insert(next((at for at, one in enumerate(found) if one.step <= lost.step), len(found)), lost)
    return found


def _use_best(
    store: CheckpointStore, found: list[Checkpoint], use: Callable[[Checkpoint], None], verb: str
) -> int:
    """Call `use` with the newest checkpoint that is intact, and prefer a finite one."""
    from ftkit.checkpoint.finite import describe

    for checkpoint in sorted(found, key=lambda one: bool(one.non_finite)):
        try:
            use(checkpoint)
        except CheckpointDamaged as error:
            if verb == "copy" and len(found) == 1:
                raise
            print(f"ftkit: skipping the damaged checkpoint {checkpoint.name}: {error}", file=sys.stderr)
            continue
        if (spoiled := checkpoint if checkpoint.non_finite else found[0]).non_finite:
            print(f"ftkit: the checkpoint {spoiled.name} has {describe(spoiled.non_finite)}", file=sys.stderr)
        return 0
    raise CheckpointError(f"{store.url} contains no usable checkpoint to {verb}")


def _copy(store: CheckpointStore, target: CheckpointStore, as_json: bool, checkpoint: Checkpoint) -> None:
    store.copy(checkpoint, target)
    folder = f"{target.url.rstrip('/')}/{checkpoint.name}"
    text = f"copied the checkpoint of step {checkpoint.step} to {folder}"
    print(json.dumps({"folder": folder, "step": checkpoint.step}) if as_json else text)


def _verify(store: CheckpointStore, checkpoint: Checkpoint) -> str | None:
    """Verify a checkpoint. Return its problem, "" if it is intact, or None if it has been deleted."""
    try:
        store.reader(checkpoint).verify()
    except (CheckpointDamaged, CheckpointTooNew) as error:
        if all(one.name != checkpoint.name for one in _all(store)):
            return None  # A running job's retention has deleted it in the meantime.
        return str(error)
    return ""


def _row(checkpoint: Checkpoint, problem: str | None) -> dict[str, Any]:
    return {
        "name": checkpoint.name,
        "step": checkpoint.step,
        "time": checkpoint.time or None,
        "ranks": checkpoint.ranks,
        "bytes": checkpoint.nbytes,
        "bytes_written": checkpoint.written,
        "shards": sorted(checkpoint.manifest.shards) if checkpoint.manifest else [],
        "problem": problem,
        "non_finite": checkpoint.non_finite,
    }


def _as_text(rows: list[dict[str, Any]], good: str) -> str:
    from ftkit.checkpoint.finite import describe

    lines = [["step", "time (UTC)", "ranks", "MiB", "MiB written", "folder", "state"]]
    for row in rows:
        when = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(row["time"])) if row["time"] else "-"
        sizes = (f"{row[key] / 2**20:.1f}" for key in ("bytes", "bytes_written"))
        intact = "not finite" if row["non_finite"] else good
        state = "deleted" if row["problem"] is None else "unusable" if row["problem"] else intact
        lines.append([str(row["step"]), when, str(row["ranks"]), *sizes, row["name"], state])
    problems = [
        plain(f"step {row['step']}: {row['problem'] or describe(row['non_finite'])}")
        for row in rows
        if row["problem"] or row["non_finite"]
    ]
    return "\n".join([*table(lines), *problems])


def _export(store: CheckpointStore, args: argparse.Namespace, checkpoint: Checkpoint) -> None:
    from ftkit.checkpoint.adapters import export_adapter
    from ftkit.checkpoint.export import choose_model, export, find_models
    from ftkit.checkpoint.pretrained import export_pretrained, find_pretrained
    from transport.errors import TransportError

    output = Path(args.output)
    try:
        reader = store.reader(checkpoint)
        models = find_models(reader.manifest)
        name = choose_model(models, args.model)
        is_file = output.suffix in (".safetensors", ".bin", ".pt", ".pth") or args.keep_prefixes
        pretrained = [] if is_file else find_pretrained(reader, models[name])
        is_taken = output.is_file() if pretrained or args.adapter is not None else output.is_dir()
        if "://" in args.output or is_taken or not output.parent.is_dir():
            raise ConfigError(
                "the output must be a file in an existing local folder, such as model.safetensors; for a "
                "Hugging Face model it may be a folder, and with --adapter it must be one"
            )
        left_out = []
        if args.adapter is not None:
            count = export_adapter(reader, models[name], args.adapter, output)
        elif pretrained:
            count = export_pretrained(reader, models[name], pretrained, output)
        else:
            count = export(reader, models[name], output, keep_prefixes=args.keep_prefixes)
            left_out = sorted(models[name].others)
    except TransportError as error:
        raise CheckpointError(f"cannot export the checkpoint {checkpoint.name}: {error}") from error
    if left_out:
        print(
            f"ftkit: left out {', '.join(left_out)}, because safetensors holds only dense tensors; load "
            "the file with strict=False",
            file=sys.stderr,
        )
    result = {"file": str(output), "step": checkpoint.step, "model": name, "left_out": left_out}
    text = f"wrote {count} tensors of {name} at step {checkpoint.step} to {output}"
    print(json.dumps(result) if args.json else text)
