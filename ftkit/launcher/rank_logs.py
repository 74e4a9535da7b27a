"""Send each rank's two streams to files and to the console, as torchrun's `--redirects` and `--tee` do."""

from __future__ import annotations

import contextlib
import io
import socket
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import IO

from ftkit.config.values import whole
from ftkit.launcher.output import LONGEST_LINE, log_file
from ftkit.telemetry.logs import json_origin

STREAMS = {"stdout": 1, "stderr": 2}
PREFIX = "[${role_name}${local_rank}]:"


def read_streams(text: object) -> dict[int | None, int]:
    """Read `3` or `0:1,1:2` as a sum of `STREAMS` for each local rank. The key None stands for all ranks."""
    items = (item.rpartition(":") for item in str(text).split(","))
    chosen = {whole(0)(rank) if rank else None: whole(0, 3)(streams) for rank, _, streams in items}
    return {rank: streams for rank, streams in chosen.items() if streams}


@dataclass(frozen=True, kw_only=True)
class RankLogs:
    """Where the output of a group's ranks goes."""

    folder: Path | None
    redirects: Mapping[int | None, int]
    tee: Mapping[int | None, int]
    shown: frozenset[int]
    """The local ranks whose output may reach the console. If it is empty, that of all ranks may."""
    prefix: str
    """The template for the start of each line that `tee` shows."""

    def forward(
        self, output: IO[str], name: str, env: Mapping[str, str], watch: Callable[[str], None]
    ) -> None:
        """Copy the stream `name` of the rank that has the variables `env`. `watch` gets its errors too."""
        rank = int(env["LOCAL_RANK"])
        is_teed, is_redirected = (
            one.get(rank, one.get(None, 0)) & STREAMS[name] for one in (self.tee, self.redirects)
        )
        is_shown = (is_teed or not is_redirected) and (rank in self.shown or not self.shown)
        template = Template(self.prefix if is_teed and json_origin() is None else "")
        prefix = template.safe_substitute(
            role_name=env["ROLE_NAME"], local_rank=rank, rank=env["RANK"], hostname=socket.gethostname()
        )
        file = f"attempt_{env['TORCHELASTIC_RESTART_COUNT']}/{rank}/{name}.log"
        if isinstance(output, io.TextIOWrapper):
            output.reconfigure(newline="")  # A progress bar keeps its carriage returns.
        with (
            output,
            log_file(self.folder / file if self.folder and (is_teed or is_redirected) else None) as keep,
        ):
            while line := output.readline(LONGEST_LINE):
                keep(line)
                if name == "stderr":
                    watch(line)
                if is_shown:
                    with contextlib.suppress(AttributeError):  # The launcher's own stream may be closed.
                        getattr(sys, name).write(prefix + line)
