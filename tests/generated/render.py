"""Turn a spec into the source of an ordinary training script."""

from __future__ import annotations

import re
from pathlib import Path

import jinja2

from tests.generated.spec import BATCH, OWN_LOOP, STREAMS, Spec


def port(spec: Spec) -> str:
    """Return the script for ftkit, ported as the manual describes."""
    return _render(spec, ported=True, replays=False)


def original(spec: Spec, *, replays: bool = False) -> str:
    """Return the script for torchrun. With `replays`, it trains on the batches in the file batches.json."""
    return _render(spec, ported=False, replays=replays)


def _read_template(name: str) -> str:
    """Read a template, in which a line that begins with % is a statement.

    Jinja's own line statements would swallow the empty lines after them.
    """
    text = Path(__file__).with_name("templates").joinpath(name).read_text()
    return re.sub(r"(?m)^%(.*)", r"{%\1 %}", text)


_TEMPLATES = jinja2.Environment(
    loader=jinja2.FunctionLoader(_read_template), trim_blocks=True, undefined=jinja2.StrictUndefined
)


def _render(spec: Spec, **form: bool) -> str:
    name = "steps" if spec.loader == "none" else "epochs" if spec.front in OWN_LOOP else spec.front
    work = {*spec.head, *spec.tail}
    has_stats = bool(spec.values or work - {"shrink", "barrier", "freeze"})
    template = _TEMPLATES.get_template(f"{name if spec.local == 'none' else 'local'}.py.jinja")
    form |= {"is_stream": spec.loader in STREAMS, "has_second": spec.second_optimizer != "none"}
    form["is_sharded"] = spec.shards and form["ported"]  # The oracle of a sharded model is DDP.
    form["compiled"] = spec.compiles if form["ported"] else "none"  # The backend does not change a result.
    # Accelerate, which Trainer uses too, shards the compiled wrapper instead of the model within it.
    wrappers = {"accelerate": "model", "trainer": "trainer.model"} if form["compiled"] == "model" else {}
    form["sharded_root"] = wrappers.get(spec.front, "net")
    form["on_gpu"] = spec.device == "cuda"
    form["backend"] = "nccl" if form["on_gpu"] else "gloo"
    # A framework's setting would also cast the weights of a sharded model.
    form["framework_casts"] = spec.autocast and not (spec.front == "plain" or spec.shards)
    source = template.render(**vars(spec), **form, spec=spec, batch=BATCH, work=work, has_stats=has_stats)
    return tidy(source)


def tidy(source: str) -> str:
    """Remove the imports that a script does not use, and its surplus empty lines."""
    names = set(re.findall(r"(?<![\w.])\w+", re.sub(r'(?m)^(from |import |""").*', "", source)))
    lines: list[str] = []
    was_definition = False
    for line in source.strip().splitlines():
        if line.startswith(("from ", "import ")) and line.split()[-1] not in names:
            continue
        if not line.strip() and not lines[-1]:
            continue
        if line[:1].strip() and lines and not lines[-1].startswith("@"):
            is_definition = line.startswith(("def ", "class ", "@"))
            if is_definition or was_definition:
                lines += [""] * (2 if lines[-1] else 1)
            was_definition = is_definition
        lines.append(line.rstrip())
    return "\n".join(lines) + "\n"
