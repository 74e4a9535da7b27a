"""List what an installed ftkit offers to programs, one fact per line.

The script runs with any release. To record a new release, run it with that release installed:

    python -m tests.compat.surface > build/COMMIT/surface.txt
"""

import contextlib
import dataclasses
import http.client
import importlib
import inspect
import io
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import warnings
from pathlib import Path
from urllib.parse import urlsplit

from tests.compat.archives import unpacked

EVERYTHING = None
FIXTURES = ["LaunchedJob", "chaos_etcd", "chaos_etcd_cluster", "chaos_job", "chaos_machines", "chaos_proxy"]
MODULES = {
    "ftkit": EVERYTHING,
    "ftkit.accelerate": ["Accelerator"],
    "ftkit.chaos": EVERYTHING,
    "ftkit.chaos.fixtures": FIXTURES,
    "ftkit.chaos.inside": ["main"],
    "ftkit.chaos.netns": ["Machines"],
    "ftkit.chaos.orders": ["Order", "Orders"],
    "ftkit.chaos.proxy": ["Proxy", "Weather"],
    "ftkit.config": ["Settings"],
    "ftkit.errors": EVERYTHING,
    "ftkit.etcd.embedded": ["EtcdCluster", "EtcdServer"],
    "ftkit.keeper.embedded": ["EtcdCluster", "EtcdServer"],
    "ftkit.lab": EVERYTHING,
    "ftkit.lab.faults.inside": ["main"],
    "ftkit.lab.faults.netns": ["Machines"],
    "ftkit.lab.faults.proxy": ["Proxy", "Weather"],
    "ftkit.lab.fixtures": FIXTURES,
    "ftkit.lightning": EVERYTHING,
    "ftkit.lightning.fabric": ["FtkitStrategy"],
    "ftkit.runtime.telemetry": ["TimelineEvent"],
    "ftkit.torchft": EVERYTHING,
    "ftkit.transformers": ["FtkitCallback"],
    "transport": EVERYTHING,
    "transport.pg": ["Group"],
}
"""The modules that the docs of some release name, with their public names."""

FTKIT = [sys.executable, "-m", "ftkit.cli.main"]


def is_ours(value):
    return getattr(value, "__module__", "").split(".")[0] in ("ftkit", "transport")


def parameters(name, function):
    """Yield each parameter by name, and by position if it can be passed that way."""
    try:
        found = [p for p in inspect.signature(function).parameters.values() if p.name != "self"]
    except (TypeError, ValueError):
        return
    for position, parameter in enumerate(found):
        if parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            yield f"parameter {name} {parameter.name} {position}"
        elif parameter.kind == parameter.KEYWORD_ONLY:
            yield f"parameter {name} {parameter.name}"
        elif parameter.kind == parameter.VAR_KEYWORD:
            yield f"parameter {name} **"


def names():
    for path, chosen in MODULES.items():
        try:
            module = importlib.import_module(path)
        except ImportError:
            continue
        own = [n for n, v in vars(module).items() if n[0] != "_" and getattr(v, "__module__", "") == path]
        for name in chosen or getattr(module, "__all__", own):
            if (value := getattr(module, name, None)) is None:
                continue
            yield f"name {path}:{name}"
            if name not in ("Settings", "LaunchedJob") and not name.startswith("chaos_"):
                yield from parameters(f"{path}:{name}", value)
            for base in filter(is_ours, getattr(value, "__mro__", ())):
                for member in vars(base):
                    if member[0] != "_":
                        yield f"name {path}:{name}.{member}"
                        if inspect.isfunction(found := getattr(value, member)):
                            yield from parameters(f"{path}:{name}.{member}", found)


def settings():
    from ftkit.config import FIELDS, Settings

    yield from (f"setting {field.name}" for field in dataclasses.fields(Settings))
    yield from (f"variable {variable}" for field in FIELDS for variable in field.variables)


def help_text(main, *words):
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.suppress(SystemExit):
        main(list(words))
    return out.getvalue()


def flags(main, *command):
    """Yield the flags of a command and of its subcommands, as their complete help lists them."""
    text = help_text(main, *command[1:], "--help")
    if "--help-all" in text:
        text = help_text(main, *command[1:], "--help-all")
    for line in re.findall(r"^  (-\S.*?)(?:  |$)", text, re.M):
        yield from (f"flag {' '.join(command)} {flag}" for flag in re.findall(r"(?<!\S)--?[a-z][\w-]*", line))
    listed = re.search(r"^(?:commands:|  [A-Z]+|  \{[a-z,]+\})\n((?:  .*\n)+)", text, re.M)
    for name in re.findall(r"^    ([a-z][a-z-]*)\b", listed[1], re.M) if listed else ():
        yield from flags(main, *command, name)


def commands():
    yield from flags(importlib.import_module("ftkit.cli.main").main, "ftkit")
    yield from flags(importlib.import_module("transport.cli").main, "transport")


def fields(source, value, path=""):
    """Yield the path of each field in a JSON value; keys that are data, such as replica ids, become `*`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(source, item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            inner = f"{path}.{key if key.isidentifier() else '*'}"
            yield f"json {source} {inner}"
            yield from fields(source, item, inner)


def ask(url, path, token=""):
    """Return the status of a GET request, and its body unless that is an endless stream."""
    with contextlib.closing(http.client.HTTPConnection(urlsplit(url).netloc, timeout=60)) as connection:
        connection.request("GET", path, headers={"Authorization": f"Bearer {token}"})
        with connection.getresponse() as response:
            is_stream = "event-stream" in response.getheader("Content-Type", "")
            return response.status, next(x for x in response if b"{" in x) if is_stream else response.read()


def transport_routes():
    import torch

    from transport import HTTPTransport

    with HTTPTransport(token="secret") as source:
        source.publish("v", {"weight": torch.ones(4)})
        for route in ("manifest", "hashes?first=0&last=1", "state.safetensors", "data", "have?known=0"):
            status, body = ask(source.address, f"/v1/v/{route}", "secret")
            if status == 200:
                yield f"route transport {route}"
                yield from fields("manifest", json.loads(body)) if route == "manifest" else ()


def output_here(*words):
    """Like `output`, but without a new process, which would import torch again."""
    with contextlib.redirect_stdout(io.StringIO()) as out:
        importlib.import_module("ftkit.cli.main").main([*words, "--json"])
    return json.loads(out.getvalue())


def output(*words):
    ran = subprocess.run([*FTKIT, *words, "--json"], capture_output=True, text=True, timeout=600)
    assert ran.stdout, ran.stderr
    return json.loads(ran.stdout)


@contextlib.contextmanager
def running(*words):
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


def until(condition):
    deadline = time.monotonic() + 120
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return found


TRAINER = """
import sys, time, ftkit
with ftkit.Manager(etcd=sys.argv[1], job="surface", replica_id="a-0", lease_ttl=20) as manager:
    while True:
        manager.start_step()
        manager.should_commit()
        time.sleep(0.05)
"""


def job_outputs():
    """Yield the JSON fields and routes of the commands that look at a running job."""
    try:
        from ftkit.etcd.embedded import EtcdServer
    except ImportError:
        from ftkit.keeper.embedded import EtcdServer
    with (
        tempfile.TemporaryDirectory() as folder,
        EtcdServer(data_dir=Path(folder, "etcd")) as etcd,
        running(sys.executable, "-c", TRAINER, etcd.url),
    ):
        job = ("--etcd", etcd.url, "--job", "surface")
        until(lambda: (status := output_here("status", *job))["step"] and status.get("goodput", True))
        yield from fields("status", output("status", *job))
        yield from fields("doctor", output("doctor", "--no-torch", *job))
        yield from fields("chaos", output("chaos", "--dry-run", *job))
        with running(*FTKIT, "watch", "--json", *job) as watch:
            yield from fields("watch", json.loads(watch.stdout.readline()))
        with running(*FTKIT, "dashboard", "--json", "--listen", "127.0.0.1:0", *job) as dashboard:
            found = json.loads(dashboard.stdout.readline())
            yield from fields("dashboard", found)
            until(lambda: ask(found["url"], "/state.json")[0] == 200)
            for route in ("/", "/page.css", "/page.js", "/state.json", "/events", "/metrics", "/healthz"):
                status, body = ask(found["url"], route)
                if status == 200:
                    yield f"route dashboard {route}"
                    if route in ("/state.json", "/events"):
                        yield from fields(route, json.loads(body[body.index(b"{") :]))
        offered = set(commands())
        if "flag ftkit jobs --json" in offered:
            yield from fields("jobs", output("jobs", "--etcd", etcd.url))
            yield from fields("stack", output("stack", "a-0", *job))
        force = ["--force"] if "flag ftkit drain --force" in offered else []  # it is the last replica
        yield from fields("drain", output("drain", "a-0", *force, *job))
        if "flag ftkit checkpoint list --json" in offered:
            stored = str(Path(__file__).parent / "checkpoint_formats/1")
            for action, *more in (("list",), ("verify",), ("export", f"{folder}/model")):
                yield from fields(f"checkpoint-{action}", output_here("checkpoint", action, stored, *more))
        if "flag ftkit report --json" in offered:
            stored = str(unpacked("c038b4f/crashes/checkpoints"))
            yield from fields("report", output_here("report", stored))
    yield from fields("verify", output_here("verify", str(unpacked("b0f53a6/journal"))))


def long_outputs():
    """Yield the JSON fields of the commands that run whole jobs."""
    with tempfile.TemporaryDirectory() as folder:
        yield from fields("demo", output("demo", "--out", folder))
    yield from fields("bench-recovery", output("bench", "recovery", "--trials", "1"))
    yield from fields("bench-steady", output("bench", "steady", "--pairs", "1", "--steps", "20"))
    yield from fields("bench-transfer", output("bench", "transfer", "--reps", "1", "--sizes", "1"))


if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)
    os.environ["COLUMNS"] = "200"
    parts = (names, settings, commands, transport_routes, job_outputs, long_outputs)
    chosen = [part for part in parts if part.__name__ in sys.argv[1:]] or parts
    print(*sorted({fact for part in chosen for fact in part()}), sep="\n")
