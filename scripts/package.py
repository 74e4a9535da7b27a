"""Build the package, install it into a clean environment, and train there as a new user would.

    python scripts/package.py                           # with the versions that constraints.txt pins
    python scripts/package.py --newest                  # with the newest release of every dependency
    python scripts/package.py --newest torch==2.8.0     # the same, with one dependency pinned
    python scripts/package.py --release                 # keep the built files in dist/, ready for upload

The script needs only a package index to install from. A release links to the project's page, which is derived
from the clone's origin or given with --repository. The README's links are rewritten to point there, because a
package index cannot resolve relative links.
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
    """Run a command without the user's ftkit settings and return its output. Exit if the command fails."""
    print("+", *words, flush=True)
    # With a clone on PYTHONPATH, the clone would be tested instead of the wheel. Without cached bytecode,
    # every process would recompile torch.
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
    """Return the web page of a repository, given its git remote URL. Exit if the URL is not recognized."""
    found = re.fullmatch(
        r"(?:(?:https?|ssh)://)?(?:[^@/]*@)?([\w-]+\.[\w.-]+)(?::\d+)?[:/](.+?)(?:\.git)?/?", remote
    )
    if found is None:
        sys.exit("package.py: cannot determine the project's page; pass --repository https://...")
    return f"https://{found[1]}/{found[2]}"


def with_links(readme: str, page: str, version: str) -> str:
    """Return the README with relative links replaced by absolute links to the files of this version."""
    readme = re.sub(r"\]\((?!https?:|#)", f"]({page}/blob/v{version}/", readme)
    return re.sub(r'(src|srcset)="(?!https?:)', rf'\1="{page}/raw/v{version}/', readme)


def prepare_release(source: Path, repository: str) -> str:
    """Clone the committed files to `source`, add the project's links, and return the version.

    Exit if there are uncommitted changes, or if the changelog has no section for this version.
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
    """Create a virtual environment, run `pip install` with these arguments, and return its bin folder."""
    run(sys.executable, "-m", "venv", folder)
    # Skip bytecode compilation, because most of torch is never imported.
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
    """Install the wheel into a fresh environment, and train there in standalone mode and with two groups."""
    programs = environment(folder / "venv", f"{wheel}[local]", *words)
    print(run(programs / "python", "-m", "pip", "freeze"))
    ftkit, script = programs / "ftkit", folder / "venv/share/ftkit/train_lm.py"
    for question in ("--version", "--help", "doctor"):
        print(run(ftkit, question, folder=folder))
    print(run(programs / "python", script, "--steps", STEPS, "--hash", folder=folder, FTKIT_ALONE="1"))
    launch = (ftkit, "launch", "--groups", "2", "--max-restarts", "0")
    print(run(*launch, "--", script, "--steps", STEPS, "--min-replicas", "2", "--hash", folder=folder))


def main() -> None:
    """Build the package and test it."""
    assert __doc__
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--newest", action="store_true", help="ignore the pins in constraints.txt")
    parser.add_argument("--release", action="store_true", help="run release checks and keep files in dist/")
    parser.add_argument("--repository", default="", help="the project's page (default: the clone's origin)")
    parser.add_argument("requirements", nargs="*", help="additional requirements to install")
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
            print(f"Next steps: git tag v{version}, push the tag, and twine upload dist/*")


if __name__ == "__main__":
    main()
