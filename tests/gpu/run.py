"""Run the tests for GPUs in order of their value, for about eight minutes at most: python -m tests.gpu.run

One GPU is enough, and nothing is downloaded. The arguments are passed to pytest. If the run is cut off,
build/results/gpu.jsonl has the outcome of each finished test with the text of its failure, and
build/gpu-tests has the logs of all jobs and the stacks of their hung processes.
"""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
FIRST = (
    "tests/gpu/test_main_job.py",
    "tests/gpu/test_one_gpu.py",
    "tests/data/test_parts_on_gpu.py",
    "tests/algorithms/test_only_copy.py",
    "tests/groups/test_nccl_on_gpu.py",
    "tests/generated/test_planned.py",
    "tests/scripts/test_bench_gpu.py",
)
SEARCH = "tests/generated/test_devices.py"
"""Its search takes longer than all other tests together. `make emulated` runs it."""
START_WITHIN_S = 420
STACKS_AFTER_S = 200


def files():
    """Return the files that have tests for GPUs. The others may import packages that the machine lacks."""
    marked = (path for path in ROOT.glob("tests/**/test_*.py") if "mark.gpu" in path.read_text("utf-8"))
    others = {str(path.relative_to(ROOT)) for path in marked if path.parent.name != "emulator"}
    return [*FIRST, *sorted(others - {*FIRST, SEARCH})]


def main():
    # Without this check, all tests would be skipped, and the run would pass.
    if subprocess.call([sys.executable, "-c", "import sys, torch; sys.exit(not torch.cuda.is_available())"]):
        return f"the torch of {sys.executable} finds no GPU; `make emulated` runs these tests without one"
    workers = max(len(os.sched_getaffinity(0)) * 3 // 4, 1)
    words = ["-m", "gpu", "-v", f"-n={workers}", "--dist=load", "--maxschedchunk=1", "--show-capture=no"]
    words += ["--results=build/results/gpu.jsonl", "--basetemp=build/gpu-tests"]
    words += ["-o", f"faulthandler_timeout={STACKS_AFTER_S}"]
    if "EMULATED_NETWORK" not in os.environ:  # The emulator takes several times as long.
        words.append(f"--session-timeout={START_WITHIN_S}")
    (ROOT / "build").mkdir(exist_ok=True)
    env = os.environ | {"HF_HUB_OFFLINE": "1", "FORK_SERVERS": "1"}
    return subprocess.call(
        [sys.executable, "-m", "pytest", *words, *files(), *sys.argv[1:]], cwd=ROOT, env=env
    )


if __name__ == "__main__":
    sys.exit(main())
