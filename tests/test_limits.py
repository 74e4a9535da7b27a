"""Input far beyond each limit in the manual's table is refused by name, in little time and memory."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

START = """
import functools, resource, ftkit, transport
from ftkit.config import Settings
resource.setrlimit(resource.RLIMIT_DATA, (3 << 30, 3 << 30))
resource.setrlimit(resource.RLIMIT_CPU, (40, 40))
def publish(state):
    with transport.HTTPTransport(token="a token of this test") as source:
        source.publish("v", state)
"""
CASES = {
    "`planned_world_size`": ("Settings.resolve(planned_world_size=10**9)", "planned_world_size.* 1048576"),
    "the name of a job": ("Settings.resolve(job='x' * 10**6)", "job=.* at most 100 characters"),
    "the keys of `config`": (
        "ftkit.Manager(alone=True, config=dict.fromkeys(range(10**5), 1))",
        "config has 100000 keys, but the limit is 2000",
    ),
    "one value in `config`": (
        "ftkit.Manager(alone=True, config={'text': 'x' * 10**9})",
        "key text .* more than 4,194,304",
    ),
    "the `data` of a `Membership`": (
        "ftkit.Membership('a', 'x' * 10**8, etcd=sys.argv[1])",
        "data has .* the limit is 65536",
    ),
    "the plain values": ("publish({'log': {'texts': ['x' * 10**5] * 3000}})", "log/texts: .* 256 MiB"),
    "the nesting": (
        "publish({'chain': functools.reduce(lambda inner, _: [inner], range(10**4), [])})",
        "chain/.* 128 levels",
    ),
}


@pytest.mark.parametrize(("code", "error"), CASES.values(), ids=CASES)
def test_input_beyond_a_limit_is_refused(etcd_url, code, error):
    command = [sys.executable, "-c", f"import sys{START}{code}", etcd_url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert re.search(error, done.stderr.splitlines()[-1]), done.stderr[-2000:]


def test_each_row_of_the_table_has_a_case():
    text = (Path(__file__).parents[1] / "docs/limits.md").read_text()
    rows = re.findall(r"(?m)^\| (.*?) \|", text.partition("## Limits on sizes")[2].partition("##")[0])[2:]
    assert [row[: len(name)] for row, name in zip(rows, CASES, strict=True)] == [*CASES]
