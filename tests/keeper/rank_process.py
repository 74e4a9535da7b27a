"""A single rank without a model, which reads commands from standard input and reports on standard output."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import socket
import struct
import sys
import time

import msgspec

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.model import Version
from ftkit.keeper import messages as msg
from ftkit.keeper import stacks
from ftkit.keeper.client import KeeperAddress, KeeperClient
from ftkit.keeper.processes import pid_space
from ftkit.keeper.progress import ProgressWriter, RankProgress, StepPhase


def without_pidfds() -> None:
    """Make pidfd_open() fail in this process and its children, as on an old kernel."""
    load, compare, answer = 0x20, 0x15, 0x06
    no, yes = 0x50000 | errno.ENOSYS, 0x7FFF0000
    steps = [(load, 0, 0, 0), (compare, 0, 1, 434), (answer, 0, 0, no), (answer, 0, 0, yes)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HxxxxxxP", len(steps), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    assert libc.prctl(38, 1, 0, 0, 0) == 0  # PR_SET_NO_NEW_PRIVS
    assert libc.prctl(22, 2, program) == 0  # PR_SET_SECCOMP with SECCOMP_MODE_FILTER


def hold_the_gil() -> None:
    ctypes.PyDLL(None).sleep(600)


def main() -> None:
    setup = json.loads(sys.stdin.readline())
    if setup.get("old_kernel"):
        without_pidfds()
    for _ in range(setup.get("num_files", 0)):
        os.open(os.devnull, os.O_RDONLY)
    if "pids" in setup:
        stacks.pid_space = lambda: setup["pids"]
    if "fsspec" in setup:
        import fsspec

        fsspec.config.conf.update(setup["fsspec"], other={"session": object()})
    settings = Settings.resolve({}, **setup["settings"])
    writer: list[ProgressWriter] = []

    def say(kind: str, value: object) -> None:
        sys.stdout.buffer.write(
            msgspec.json.encode({"kind": kind, "at": time.monotonic(), "value": value}) + b"\n"
        )
        sys.stdout.buffer.flush()

    def on_message(message: msg.ToRank) -> None:
        if isinstance(message, msg.Welcome) and message.progress_file and not writer:
            writer.append(ProgressWriter(message.progress_file, setup["rank"]))
        say(type(message).__name__, message)

    def hello() -> msg.Hello:
        return msg.Hello(
            rank=setup["rank"],
            pid=setup.get("pid", os.getpid()),
            pids=setup.get("pids", pid_space()),
            host=setup.get("host", socket.gethostname()),
            transport=f"127.0.0.1:{7000 + setup['rank']}",
            rendezvous="127.0.0.1:6000",
            fingerprint=setup.get("fingerprint", ""),
            layout=tuple(setup.get("layout", ())),
        )

    client = KeeperClient(
        settings,
        rank=setup["rank"],
        incarnation=setup["incarnation"],
        hello=hello,
        on_message=on_message,
        on_lost=lambda error: say("lost", str(error)),
    )
    if setup["rank"] == 0:
        client.start()
        address = client.address()
    else:
        address = msgspec.convert(setup["address"], KeeperAddress)
    if setup.get("connects", True):
        client.connect(address)
    say("up", {"address": address, "keeper": client._process.pid if client._process else 0})
    version = Version(0, 0)
    for line in sys.stdin:
        word, *rest = json.loads(line)
        if word == "want":
            version = Version(*rest[0])
            client.send(ev.Want(version=version, failed=rest[1]))
        elif word == "entered":
            client.send(ev.Entered(rest[0], Version(*rest[1])))
        elif word == "mark":
            writer[0].write(RankProgress(1, version, StepPhase(rest[0]), rest[1]))
        elif word == "note":
            writer[0].write(RankProgress(bytes_healed=rest[0], committed=rest[1]))
        elif word == "goodbye":
            client.send(ev.Goodbye(version=version, planned=rest[0]))
        elif word == "raise":
            client.send(msg.Note(time.time(), "error", rest[1], version.step))
            client.send(ev.Goodbye(how="reworded", failure=Failure(Kind(rest[0]), rank=setup["rank"])))
        elif word == "notice":
            client.send(msg.HasNotice())
        elif word == "fork":
            if os.fork() == 0:
                time.sleep(60)
                os._exit(0)
            say("forked", None)
        elif word == "hold the GIL":
            say("holding", None)
            hold_the_gil()
        elif word == "keeper":
            say("keeper", client._process.pid if client._process else 0)
        elif word == "exit":
            os._exit(rest[0])
    client.close()


if __name__ == "__main__":
    main()
