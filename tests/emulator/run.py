"""Run a command as if this machine had GPUs: python tests/emulator/run.py [--gpus 4] ftkit bench gpu

The emulator needs g++ and a torch build for CUDA 13. torch's own code runs unchanged: its allocator, its
streams, autograd's threads, FSDP2 and its NCCL classes. Only the layers below are replaced: the CUDA runtime
(cuda.cpp), NCCL (nccl.cpp) and the kernels (kernels.py). This finds wrong calls, tensors on the wrong device,
results that are read too early, and hangs. It shows nothing about speed, drivers or the real NCCL.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from violations import Violations

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[1] / "build" / "emulator"
PLUGINS = """\
[torch.backends]
emulator = emulated_kernels:install
[pytest11]
emulator = emulated_pytest_plugin
"""


def build() -> Path:
    """Compile the library unless it is up to date, and install the kernels next to it as a torch plugin."""
    library, plugin = BUILD / "libcuda.so.1", BUILD / "emulated_kernels-0.dist-info"
    sources = [p for p in HERE.glob("*.*") if not p.name.startswith("test_")]
    if library.exists() and all(p.stat().st_mtime < library.stat().st_mtime for p in sources):
        return library
    plugin.mkdir(parents=True, exist_ok=True)
    (plugin / "METADATA").write_text("Name: emulated_kernels\nVersion: 0\n")
    (plugin / "entry_points.txt").write_text(PLUGINS)
    for module in ("kernels", "violations", "pytest_plugin"):
        shutil.copy(HERE / f"{module}.py", BUILD / f"emulated_{module}.py")
    flags = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    # One translation unit compiles the standard headers only once. Running processes keep the old library.
    unit, draft = (
        "".join(f'#include "{p}"\n' for p in sorted(HERE.glob("*.cpp"))),
        BUILD / f"{os.getpid()}.so",
    )
    subprocess.run(["g++", *flags, "-x", "c++", "-", "-o", draft], input=unit, text=True, check=True)
    draft.replace(library)
    return library


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--gpus", type=int, default=1, help="how many there seem to be (default: 1)")
    parser.add_argument("command", nargs=argparse.PARSER)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="nccl-") as network:
        env = {
            "LD_PRELOAD": str(build()),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(BUILD), os.environ.get("PYTHONPATH")])),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(args.gpus))),
            "EMULATED_NETWORK": network,
        }
        code = subprocess.run(args.command, env=os.environ | env).returncode
        found = Violations(Path(network)).new()
    if found:
        print("FAILED: the command broke NCCL's rules.", *found, sep="\n\n", file=sys.stderr)
    return code or int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
