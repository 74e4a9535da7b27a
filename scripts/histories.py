"""Search histories of submissions for experiments that mix, or that train nothing and succeed.

python scripts/histories.py                         # all histories, on the decision functions
python scripts/histories.py --declared              # the same for scripts that pass `config`
python scripts/histories.py --sample 20 --seed 1    # the known histories and 20 others, with processes
python scripts/histories.py --sample 0 --python OLD/.venv/bin/python    # with another release
"""

import argparse
import shutil
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from tests.histories.plan import KNOWN, histories, play, sample, violations
from tests.histories.pure import PureWorld
from tests.histories.real import real_world


def main() -> int:
    """Print each history that goes wrong, and return 1 if there is one."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--sample", type=int, help="play this many random histories with real processes")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the sample")
    parser.add_argument("--python", default=sys.executable, help="the Python whose ftkit the processes use")
    parser.add_argument("--declared", action="store_true", help="let the scripts declare their experiments")
    args = parser.parse_args()
    chosen = histories(declares=args.declared)
    if args.sample is not None:
        known = [one for one in KNOWN.values() if one.first.declares == args.declared]
        chosen = [*known, *sample(args.seed, args.sample, declares=args.declared)]
    num_played = num_wrong = 0
    for history in chosen:
        if args.sample is None:
            found = violations(play(history, PureWorld()))
        else:
            folder = Path(tempfile.mkdtemp(prefix="history-"))
            with real_world(folder, args.python) as world:
                processes = play(history, world)
            print(f"{history}: exit codes {[one.code for one in processes]}", flush=True)
            if found := violations(processes):
                found.append(f"the logs are in {folder}")
            else:
                shutil.rmtree(folder)
        num_played, num_wrong = num_played + 1, num_wrong + bool(found)
        if found:
            print(f"WRONG {history}: {'; '.join(found)}", flush=True)
    print(f"{num_wrong} of {num_played} histories went wrong")
    return int(num_wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
