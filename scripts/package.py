"""Build the package, install it into a clean environment, and train there as its first user does.

    python scripts/package.py                           # beside the releases that constraints.txt pins
    python scripts/package.py --newest                  # beside the newest release of every dependency
    python scripts/package.py --newest torch==2.7.0     # the same, but for one
    python scripts/package.py --release                 # keep what was built in dist/, ready to be uploaded

It needs nothing but a package index to install from. A release names the project's page, from which the clone
comes, or --repository; the README's links lead there, since a package index cannot follow relative ones.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ("build==1.6.1", "twine==7.0.0")
STEPS = "5"


def run(*words: object, folder: Path = ROOT, **variables: str) -> str:
    """Run a command without the user's own settings, and return what it has printed; exit if it fails."""
    print("+", *words, flush=True)
    # With a clone on the path, that would be tried instead; without bytecode, each process compiles torch.
    own = ("FTKIT_", "ETCDCTL_", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(own)}
    ran = subprocess.run(
        [*map(str, words)], cwd=folder, env=kept | variables, check=False, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    if ran.returncode:
        sys.exit(f"{ran.stdout}\npackage.py: exit code {ran.returncode} of: {' '.join(map(str, words))}")
    return ran.stdout


def page_of(remote: str) -> str:
    """Return the page of a repository, given the address from which git fetches it; exit if that is none."""
    found = re.fullmatch(
        r"(?:(?:https?|ssh)://)?(?:[^@/]*@)?([\w-]+\.[\w.-]+)(?::\d+)?[:/](.+?)(?:\.git)?/?", remote
    )
    if found is None:
        sys.exit("package.py: where is the project's page? Give it as --repository https://...")
    return f"https://{found[1]}/{found[2]}"


def with_links(readme: str, page: str, version: str) -> str:
    """Return the README with links that lead to the files of this version, wherever it is read."""
    readme = re.sub(r"\]\((?!https?:|#)", f"]({page}/blob/v{version}/", readme)
    return re.sub(r'(src|srcset)="(?!https?:)', rf'\1="{page}/raw/v{version}/', readme)


def prepare_release(source: Path, repository: str) -> str:
    """Copy what is committed to `source`, with its links; return the version.

    Refuses to give others what is not committed, or what the changelog does not describe.
    """
    if run("git", "status", "--porcelain"):
        sys.exit("package.py: there are changes that are not committed")
    page = page_of(repository or run("git", "config", "--default", "", "--get", "remote.origin.url").strip())
    run("git", "clone", "--quiet", "--no-local", ROOT, source)
    project, readme = source / "pyproject.toml", source / "README.md"
    text = project.read_text(encoding="utf-8")
    (version,) = re.findall(r'^version = "(.*)"', text, re.MULTILINE)
    if f"## [{version}]" not in (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"):
        sys.exit(f"package.py: CHANGELOG.md has no section [{version}]")
    urls = {"Source": page, "Documentation": f"{page}/tree/v{version}/docs"}
    urls["Changelog"] = f"{page}/blob/v{version}/CHANGELOG.md"
    lines = [f'{name} = "{url}"' for name, url in urls.items()]
    project.write_text("\n".join([text, "[project.urls]", *lines, ""]), encoding="utf-8")
    readme.write_text(with_links(readme.read_text(encoding="utf-8"), page, version), encoding="utf-8")
    return version


def environment(folder: Path, *words: object) -> Path:
    """Make a virtual environment, install there what pip is told to, and return where its programs are."""
    run(sys.executable, "-m", "venv", folder)
    # Not compiled: most of torch is never imported.
    run(folder / "bin/python", "-m", "pip", "install", "--quiet", "--no-compile", *words)
    return folder / "bin"


def build(source: Path, folder: Path) -> Path:
    """Build an sdist, and from that a wheel; check both, and return the wheel."""
    tools = environment(folder / "tools", *TOOLS)
    run(tools / "python", "-m", "build", "--outdir", folder / "dist", ".", folder=source)
    (sdist,), (wheel,) = folder.glob("dist/*.tar.gz"), folder.glob("dist/*.whl")
    run(tools / "twine", "check", "--strict", sdist, wheel)
    with tarfile.open(sdist) as archive:
        packed = {name.partition("/")[2] for name in archive.getnames()}
    if (ROOT / ".git").exists() and (missing := set(run("git", "ls-files").splitlines()) - packed):
        sys.exit(f"package.py: MANIFEST.in leaves out {', '.join(sorted(missing))}")
    with zipfile.ZipFile(wheel) as files:
        installed = {name.partition("/")[0] for name in files.namelist()}
    if strange := [name for name in installed if not re.fullmatch(r"ftkit(-.*)?|transport", name)]:
        sys.exit(f"package.py: the wheel would install {', '.join(sorted(strange))}")
    return wheel


def train(wheel: Path, folder: Path, words: list[str]) -> None:
    """Install the wheel into an environment of its own, and train there, alone and in two groups."""
    programs = environment(folder / "venv", f"{wheel}[local]", *words)
    print(run(programs / "python", "-m", "pip", "freeze"))
    ftkit, script = programs / "ftkit", folder / "venv/share/ftkit/train_lm.py"
    for question in ("--version", "--help", "doctor"):
        print(run(ftkit, question, folder=folder))
    print(run(programs / "python", script, "--steps", STEPS, "--hash", folder=folder, FTKIT_ALONE="1"))
    launch = (ftkit, "launch", "--groups", "2", "--max-restarts", "0")
    print(run(*launch, "--", script, "--steps", STEPS, "--min-replicas", "2", "--hash", folder=folder))


def main() -> None:
    """Build and try the package."""
    assert __doc__
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--newest", action="store_true", help="take no pins from constraints.txt")
    parser.add_argument("--release", action="store_true", help="keep the files, if this is fit for a release")
    parser.add_argument(
        "--repository", default="", help="the project's page, if not where this was cloned from"
    )
    parser.add_argument("requirements", nargs="*", help="installed beside the package")
    args = parser.parse_args()
    pins = [] if args.newest else ["-c", str(ROOT / "constraints.txt")]
    with tempfile.TemporaryDirectory(prefix="ftkit-package-") as name:
        folder, source, version = Path(name), ROOT, ""
        if args.release:
            source = folder / "source"
            version = prepare_release(source, args.repository)
        wheel = build(source, folder)
        train(wheel, folder, [*pins, *args.requirements])
        if args.release:
            shutil.rmtree(ROOT / "dist", ignore_errors=True)
            shutil.copytree(folder / "dist", ROOT / "dist")
            print(f"This is what is left to do: git tag v{version}, push that, and twine upload dist/*")


if __name__ == "__main__":
    main()
