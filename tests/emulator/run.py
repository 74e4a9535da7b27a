"""Run a command as if this machine had GPUs.

python tests/emulator/run.py [--gpus 4] python -m scripts.bench gpu

The emulator needs g++ and a torch build for CUDA 13. torch's own code runs unchanged: its allocator, its
streams, autograd's threads, FSDP2 and its NCCL classes. Only the layers below are replaced: the CUDA runtime
(cuda.cpp), the kernels (kernels.py) and NCCL (the other C++ files). This finds wrong calls, tensors on the
wrong device, results that are read too early, and hangs. It shows nothing about speed or drivers. Unlike on a
GPU, a kernel other than NCCL's blocks the CPU until the earlier work on its stream has ended.

The emulated NCCL follows the source of NCCL 2.29 and 2.30:

* The first use of an algorithm, or of a direction between two ranks, connects to the peers. The host waits
  for them, and a dead peer makes it wait until an abort. The size of a collective selects the algorithm.
* Each call on a non-blocking communicator runs on a new thread and reports ncclInProgress.
* An initialization, an abort and a destruction take time, and they wait for all work on the device.
* With NCCL_CUMEM_HOST_ENABLE=0 or NCCL_CUMEM_ENABLE=0, an abort stops the kernels, and then waits until each
  rank of its host has aborted or died. NCCL behaves like that in a default Docker container.
* An initialization and each first use allocate memory until the communicator is freed. A device has 16 GiB in
  each process, which NCCL shares with torch's cache. If too little is free, the call fails on that rank.
* NCCL_RUNTIME_CONNECT, NCCL_CUMEM_ENABLE, NCCL_COMM_BLOCKING and NCCL_LAUNCH_ORDER_IMPLICIT are read once per
  process. NCCL_HOSTID makes a process appear to be on another host.

Settings (environment variables):

  EMULATED_NCCL_INIT_MS        duration of an initialization with peers (default: 50; also named INIT_MS)
  EMULATED_NCCL_BUFFERS_MB     size of each of NCCL's allocations (default: 128)
  EMULATED_NCCL_LAUNCH_US      duration of a launch; a larger value exposes more races (default: 100)
  EMULATED_NCCL_PROXY_POLL_MS  longest wait of an abort or a destruction for NCCL's threads (default: 500)
  EMULATED_NCCL_STUCK_MS       limit of the rule "stuck" (default: 10000)
  EMULATED_NCCL_ALLOW          comma-separated rules that this process may break

Faults (create the file $EMULATED_NETWORK/FAULT.PID, or call `inject` in control.py):

  break                   the running or next kernel gets a network error and waits until an abort
  break-nonblocking       the same, but only on a non-blocking communicator
  die-while-forming       the process exits in an initialization, before it has met the other ranks
  die-while-initializing  the process exits in an initialization, after it has met the other ranks
  die-while-connecting    the process exits when it connects an algorithm or a pair of ranks

Rules (the C++ files cite the sources). The run fails if any process breaks one, even a process that
is killed later. Under pytest, the test during which that happened reports an error too.

  order         all devices launch their operations in one global order
  threads       two threads do not launch or destroy on one device at the same time
  init          no other thread uses a device during the call that initializes a communicator, and no other
                thread uses a blocking communicator while a non-blocking initialization is in progress
  abort         no other thread uses a communicator during its abort
  abort-beside  no other thread launches, initializes or destroys on a device during an abort
  poll          two threads do not poll a communicator at the moment when its call completes
  stuck         an initialization, abort or destruction does not wait indefinitely for another communicator
  context       a process with LOCAL_RANK creates a CUDA context only on that GPU, modulo the number of GPUs
  capture       no thread allocates, queries or synchronizes while the capture of a graph forbids it
  fork          a process that was forked after CUDA's initialization does not call CUDA; the call fails too
  race          two streams use the same memory only in an order that an event or a wait of the host
                guarantees, unless both only read; the reads for a joiner's early copy are exempt

The emulated device also behaves like a GPU in these ways:

* An index out of range, or a failed `_assert_async`, raises nothing at first. The next wait or query fails
  with a device-side assertion, and so does all later work of that process.
* A contiguous copy to pinned memory arrives only when the host has waited for it, so an early read is stale.
* Random operators use the device's generator, though with other numbers than CUDA's.

The checker sees only the overlaps and orders that occur in a run, so a run that passes is no proof. It cannot
detect these mistakes:

  fork          a child's use of pinned memory that it has inherited
  context       a context of a process without LOCAL_RANK, or one that a library creates through the driver
  assertions    illegal addresses; other assertions, as in `multinomial`, raise the CPU's error instead
  race          a race on a tensor with gaps, or on the separate input of a collective; a host that overwrites
                pinned memory during a copy to the device; a race that any thread's wait or query hides
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from violations import Violations

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[1] / "build" / "emulator"
MODULES = ("kernels", "violations", "pytest_plugin")
PLUGINS = """\
[torch.backends]
emulator = emulated_kernels:install
[pytest11]
emulator = emulated_pytest_plugin
"""


def install_plugins() -> None:
    """Install the kernels as a torch plugin, and the check after each test as a pytest plugin."""
    files = {f"emulated_{name}.py": (HERE / f"{name}.py").read_text() for name in MODULES}
    files["emulated_kernels-0.dist-info/METADATA"] = "Name: emulated_kernels\nVersion: 0\n"
    files["emulated_kernels-0.dist-info/entry_points.txt"] = PLUGINS
    for name, text in files.items():
        path = BUILD / name
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)


def build() -> Path:
    """Compile the library unless it is up to date."""
    library, units = BUILD / "libcuda.so.1", sorted(HERE.glob("*.cpp"))
    if library.exists() and all(
        p.stat().st_mtime < library.stat().st_mtime for p in [*units, *HERE.glob("*.h")]
    ):
        return library
    draft = BUILD / f"{os.getpid()}.so"  # Running processes keep the old library.
    flags = ["-std=c++20", "-O1", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    source = "".join(f'#include "{unit}"\n' for unit in units)  # The standard headers are then compiled once.
    subprocess.run(["g++", *flags, "-x", "c++", "-", "-o", draft], input=source, text=True, check=True)
    return draft.replace(library)


def run(command: list[str], env: dict[str, str]) -> int:
    """Run the command to its end. A signal ends only the command, so the violations are still printed."""
    with subprocess.Popen(command, env=os.environ | env) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # The terminal sends this signal to the command too.
        return process.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--gpus", type=int, default=2, help="how many there seem to be (default: 2)")
    parser.add_argument("command", nargs=argparse.PARSER)
    args = parser.parse_args()
    install_plugins()
    with tempfile.TemporaryDirectory(prefix="nccl-", ignore_cleanup_errors=True) as network:
        env = {
            "LD_PRELOAD": str(build()),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(BUILD), os.environ.get("PYTHONPATH")])),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(args.gpus))),
            "EMULATED_NETWORK": network,
        }
        code = run(args.command, env)
        found = Violations(Path(network)).new()
    if found:
        print("FAILED: the command broke the rules of NCCL or CUDA.", *found, sep="\n\n", file=sys.stderr)
    return code or int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
