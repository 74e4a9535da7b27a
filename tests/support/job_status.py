"""Read a job's status."""

from __future__ import annotations

import io
import json
from contextlib import redirect_stdout

from ftkit.cli.main import main
from tests.runtime.cluster import Cluster


def status(c: Cluster) -> dict:
    where = ["--etcd", c.env["FTKIT_ETCD"], "--job", c.env["FTKIT_JOB"]]
    with redirect_stdout(io.StringIO()) as out:
        main(["status", "--json", *where])
    return json.loads(out.getvalue())
