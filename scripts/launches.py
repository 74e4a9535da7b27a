"""Start generated launches on simulated hosts, under `ftkit run` and under torchrun.

Whatever torchrun trains, ftkit must train too, or refuse within a minute with the true cause. By default, the
launches cover all pairs of the values in tests/launches/dimensions.py. The command needs root and iproute2.
It runs in namespaces of its own, so no packet leaves it, and all its processes end with it.
"""

import argparse
import os
import random
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tests.launches import runs
from tests.launches.dimensions import Launch, all_pairs, covering_array, obstacles, pairs_of
from tests.runtime import warm

INSIDE = "LAUNCHES_INSIDE"


def isolate():
    """Run this command again in new namespaces, without the caller's settings."""
    foreign = ("FTKIT_", "ETCD", "SLURM_", "PET_", "GLOO_", "KUBE", "JOB_")
    env = {k: v for k, v in os.environ.items() if not (k.startswith(foreign) or k.lower().endswith("_proxy"))}
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]
    # The shell is the first process, which reaps the orphans.
    words = [*unshare, "bash", "-c", '"$@"; exit', "bash", sys.executable, *sys.argv]
    os.execvpe("unshare", words, env | {INSIDE: "1", "FORK_SERVERS": "1"})


def main():
    """Run the launches, and return 1 if any has shown a fault."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("launches", nargs="*", help="run only these launches, as this command prints them")
    parser.add_argument("--seed", type=int, default=0, help="chooses the covering array and the sample")
    parser.add_argument(
        "--sample", type=int, help="run this many launches, and torchrun only where ftkit fails"
    )
    parser.add_argument("--skip", type=int, default=0, help="leave out the first launches, to continue a run")
    parser.add_argument("--logs", type=Path, help="keep the logs in this folder")
    args = parser.parse_args()
    if INSIDE not in os.environ:
        isolate()
    launches = [Launch(*text.split(",")) for text in args.launches] or covering_array(args.seed)
    if args.sample:
        # Where no node can resolve the endpoint, both launchers would only wait.
        launches = [launch for launch in launches if ("names", "endpoint") not in obstacles(launch)]
        launches = random.Random(args.seed).sample(launches, min(args.sample, len(launches)))
    passed, num_faults = set(), 0
    with tempfile.TemporaryDirectory() as older, warm.forking():
        has_older = runs.unpack_older(older)
        for number, launch in [*enumerate(launches)][args.skip :]:
            if launch.older != "none" and not has_older:
                print(f"{number} {launch}: not run, because this checkout lacks the commit {runs.OLDER}")
                continue
            folder = (args.logs or Path(older)).absolute() / str(launch)
            ours = runs.run(launch, "ftkit", folder / "ftkit", older)
            could_fail = runs.fault(launch, ours, [runs.Outcome("trains")] * 2)
            theirs = (
                runs.run(launch, "torchrun", folder / "torchrun", older)
                if could_fail or not args.sample
                else []
            )
            kinds = ["+".join(outcome.kind for outcome in one) or "not run" for one in (ours, theirs)]
            fault = runs.fault(launch, ours, theirs)
            print(
                f"{number} {launch}: ftkit {kinds[0]}, torchrun {kinds[1]}{fault and '; FAULT: '}{fault}",
                flush=True,
            )
            num_faults += bool(fault)
            passed |= set() if fault else pairs_of(launch)
    print(f"{num_faults} faults; {len(passed)} of {len(all_pairs())} pairs have passed")
    return int(num_faults > 0)


if __name__ == "__main__":
    sys.exit(main())
