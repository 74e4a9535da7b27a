"""Score `ftkit check-port` on generated ports, each of which is right or breaks one rule of the tutorial.

python scripts/wrong_ports.py
python scripts/wrong_ports.py --sample 20 --seed 3
python scripts/wrong_ports.py -k 'fabric-.*-ema-noisy' --show
python scripts/wrong_ports.py --output build/ports --seconds 200
"""

from __future__ import annotations

import argparse
import difflib
import json
import random
import re
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from tests.generated import render
from tests.generated.checks import Result, check, figures, grade
from tests.generated.mistakes import Port, ports
from tests.results import fingerprint


def main() -> int:
    """Parse the command line and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("-k", type=re.compile, default="", metavar="PATTERN", help="choose ports by name")
    parser.add_argument("--sample", type=int, help="check only this many ports")
    parser.add_argument("--seed", type=int, default=0, help="determines the order, and thus the sample")
    parser.add_argument("--show", action="store_true", help="print each mistake instead of checking it")
    parser.add_argument("--workers", type=int, default=2, help="how many checks run at once")
    parser.add_argument("--seconds", type=float, default=float("inf"), help="start no check after this time")
    parser.add_argument(
        "--output",
        type=Path,
        help="the folder for the results; those in it are reused, except failures of other code",
    )
    arguments = parser.parse_args()
    chosen = [port for port in ports() if arguments.k.search(port.name)]
    if not chosen:
        parser.error("no port has such a name")
    random.Random(arguments.seed).shuffle(chosen)
    chosen = chosen[: arguments.sample]
    if arguments.show:
        for port in sorted(chosen, key=lambda port: port.name):
            right, wrong = render.port(port.spec).splitlines(), port.source.splitlines()
            print(port.name, *[*difflib.unified_diff(right, wrong, n=1, lineterm="")][2:], "", sep="\n")
        return 0
    output = (arguments.output or Path(tempfile.mkdtemp(prefix="ftkit-ports-"))).resolve()
    deadline = time.monotonic() + arguments.seconds
    code = fingerprint(Path(__file__).parent.parent)

    def try_port(port: Port) -> tuple[Port, str] | None:
        path, begun = output / port.name / "result.json", time.monotonic()
        if path.exists():
            earlier = grade(port, Result(**json.loads(path.read_text())))
            if not earlier.isupper() or path.with_name(f"code-{code}").exists():
                return port, earlier
        if begun > deadline:
            return None
        shutil.rmtree(path.parent, ignore_errors=True)  # An interrupted check has left it.
        result = check(port, path.parent)
        path.with_name(f"code-{code}").touch()
        path.write_text(json.dumps(asdict(result)))
        line = f"{port.name} ({time.monotonic() - begun:.0f} s): {grade(port, result)}"
        print("\n    ".join(filter(None, (line, result.finding, result.advice))), flush=True)
        return port, grade(port, result)

    with ThreadPoolExecutor(arguments.workers) as pool:
        graded = [*filter(None, pool.map(try_port, chosen))]
    print(f"\n{len(graded)} of {len(chosen)} ports are done; their scripts and logs are in {output}")
    print(*figures(graded), sep="\n")
    for port, found in sorted(graded, key=lambda pair: (pair[1], pair[0].name)):
        if found not in ("found", "passed"):
            print(f"{found}: {port.name}")
    return int(any(found.isupper() for _, found in graded))


if __name__ == "__main__":
    sys.exit(main())
