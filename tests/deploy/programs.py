"""Find the programs that the deployment tests need, and install those that are missing.

A program that cannot be installed fails the test. It does not skip it, because `make release-deploy` must not
report success for a deployment that it did not run.
"""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

import pytest

TOOLS = Path(os.environ.get("DEPLOY_TOOLS") or Path(__file__).parents[2] / "build" / "tools")
"""The folder for conda-forge's packages. The variable DEPLOY_TOOLS lets several checkouts share one."""
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"


def from_debian(program, *packages):
    """Return the path of a program. If it is missing, install `packages` (default: its name) with apt-get."""
    if not shutil.which(program, path=PATH):
        apt = ["apt-get", "--quiet", "--yes", "-o", "DPkg::Lock::Timeout=600"]
        install = [*apt, "install", "--no-install-recommends", *(packages or [program])]
        _install(program, [*apt, "update"], install)
    return _found(program, PATH)


def from_conda(program, *packages):
    """Return the path of a program from conda-forge's `packages` (default: its name), and install them once.

    A program of that name on PATH is not used, because the test may depend on the requested version.
    """
    packages = packages or (program,)
    prefix = TOOLS / "+".join(packages).replace("=", "-")
    if not (prefix / "bin" / program).exists():
        create = ["micromamba", "create", "--quiet", "--yes", "--prefix", str(prefix)]
        _install(program, [*create, "--override-channels", "--channel", "conda-forge", *packages])
    return _found(program, str(prefix / "bin"))


def _install(program, *commands):
    if not shutil.which(installer := commands[0][0]):
        pytest.fail(f"{program} is missing, and so is {installer}, which would install it", pytrace=False)
    TOOLS.mkdir(parents=True, exist_ok=True)
    with open(TOOLS / f"{installer}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for command in commands:
            env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
            ran = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
            if ran.returncode:
                said = (ran.stdout + ran.stderr)[-2000:]
                pytest.fail(f"cannot install {program}: `{' '.join(command)}` failed:\n{said}", pytrace=False)


def _found(program, path):
    if found := shutil.which(program, path=path):
        return found
    pytest.fail(f"the installed packages do not contain {program}", pytrace=False)
