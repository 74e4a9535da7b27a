"""Checkpoints work on a real S3 server, SeaweedFS."""

import json
import re
import subprocess
import sys
import time
from pathlib import Path

import fsspec
import pytest

from ftkit.etcd.embedded import find_etcd
from tests.deploy.programs import TOOLS, from_conda, from_debian
from tests.deploy.sandbox import Sandbox

pytestmark = pytest.mark.deploy

KEY, SECRET = "tester", "dummy-secret"


def s3fs_folder():
    """Install s3fs outside the environment, because its dependencies contradict the pinned versions."""
    folder = TOOLS / f"s3fs-{fsspec.__version__}"
    if not (folder / "s3fs").exists():
        pip = [sys.executable, "-m", "pip", "install", "--quiet", f"--target={folder}"]
        subprocess.run([*pip, "s3fs>=2025.3.1", f"fsspec=={fsspec.__version__}"], check=True)
    return folder


@pytest.fixture(scope="module")
def box(tmp_path_factory):
    """A sandbox with an S3 server, whose commands have the server's address and credentials."""
    weed, packages, folder = from_conda("weed", "seaweedfs"), s3fs_folder(), tmp_path_factory.mktemp("s3")
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    user = {"name": KEY, "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    with Sandbox(folder) as box:
        box.env = {name: value for name, value in box.env.items() if not name.startswith(("AWS_", "FSSPEC_"))}
        addresses = ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        sizes = ["-master.volumeSizeLimitMB=256", "-volume.max=100"]
        server = (weed, "server", f"-dir={folder}", *addresses, *sizes, "-s3", "-s3.config=s3.json")
        box.start("weed", "sh", "-c", '"$@" & echo $! > weed.pid; wait', "sh", *server)
        box.env |= {
            "WEED": weed,
            "AWS_ENDPOINT_URL": "http://127.0.0.1:8333",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": "/dev/null",
            "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
            "PYTHONPATH": f"{Path(__file__).parents[2]}:{packages}",
        }
        yield box


def test_the_store_works_on_s3(box):
    cases = Path(__file__).with_name("s3_cases.py")
    box.run(sys.executable, "-m", "pytest", "--timeout=600", "--tb=short", cases)


SCRIPT = """
import sys, torch, ftkit
model = torch.nn.Linear(2048, 2048)
inner = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
manager = ftkit.Manager(state={"model": model, "optimizer": inner})
replica, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
while manager.current_step() < int(sys.argv[1]):
    optimizer.zero_grad()
    replica(torch.ones(2048)).square().mean().backward()
    optimizer.step()
"""


def test_an_unchanged_script_resumes_from_s3(box):
    """The script never closes its manager, so the final checkpoint is written while Python exits."""
    (box.folder / "train.py").write_text(SCRIPT)
    make = "import s3fs; s3fs.S3FileSystem().mkdir('jobs')"
    box.wait_until(lambda: not box.run(sys.executable, "-c", make, check=False).returncode, "the bucket")
    ftkit = (sys.executable, "-m", "ftkit.cli.main")
    flags = ("--checkpoint-dir", "s3://jobs/run", "--checkpoint-every", 2, "--max-restarts", 0)
    for groups, steps in ((2, 5), (1, 7)):
        ran = box.run(
            *ftkit,
            "launch",
            "--groups",
            groups,
            *flags,
            "--accept-changes",
            "--",
            "train.py",
            steps,
            env={"TMPDIR": str(box.folder)},
        )
        assert SECRET not in ran.stdout + ran.stderr
    assert "resumed at step 5" in ran.stdout + ran.stderr
    verified = json.loads(box.run(*ftkit, "checkpoint", "verify", "s3://jobs/run", "--json").stdout)
    assert verified["checkpoints"][0]["step"] == 7


def test_a_server_that_hangs_shows_in_the_status_within_ten_seconds(box):
    """No checkpoint is due during the test, so only the renewals of the directory's lock can notice it."""
    verbose = "import logging, time; logging.basicConfig(level=logging.INFO)"
    (box.folder / "slow.py").write_text(f"{verbose}\n{SCRIPT}    time.sleep(0.2)\n")
    make = "import s3fs; s3fs.S3FileSystem().mkdir('outage')"
    box.wait_until(lambda: not box.run(sys.executable, "-c", make, check=False).returncode, "the bucket")
    ftkit, etcd = (sys.executable, "-m", "ftkit.cli.main"), ("--etcd", "http://127.0.0.1:2379")
    box.start("etcd", find_etcd(), "--data-dir=etcd", "--unsafe-no-fsync")
    flags = ("--groups", 1, *etcd, "--checkpoint-dir", "s3://outage/run")

    def status():
        return box.run(*ftkit, "status", *etcd, check=False).stdout

    box.start("job", *ftkit, "launch", *flags, "--", "slow.py", 10**9, env={"TMPDIR": str(box.folder)})
    box.wait_until(lambda: "starts from step 0" in (box.folder / "job.log").read_text(), "the start")
    box.wait_until(lambda: "newest checkpoint: none yet\n" in status(), "the job's status")
    server = (box.folder / "weed.pid").read_text().strip()
    box.run("sh", "-c", f"kill -STOP {server}")
    try:
        deadline = time.monotonic() + 10
        while True:
            is_late = time.monotonic() > deadline  # The time that the command needs does not count.
            if "s3://outage/run has not answered" in (shown := status()):
                break
            assert not is_late, shown
    finally:
        box.run("sh", "-c", f"kill -CONT {server}")
    box.wait_until(lambda: "newest checkpoint: none yet\n" in status(), "the end of the outage")


@pytest.mark.timeout(600)
def test_the_page_shows_a_job_on_several_hosts_whose_checkpoints_are_on_s3(box):
    (box.folder / "paced.py").write_text(f"import time{SCRIPT.replace('2048', '8')}    time.sleep(0.1)\n")
    make = "import s3fs; s3fs.S3FileSystem().mkdir('watched')"
    box.wait_until(lambda: not box.run(sys.executable, "-c", make, check=False).returncode, "the bucket")
    ftkit = (sys.executable, "-m", "ftkit.cli.main")
    env = {
        "FTKIT_ETCD": "http://127.0.0.1:2479",
        "FTKIT_TOKEN": "a token of this test",
        "TMPDIR": str(box.folder),
    }
    urls = [f"--{kind}-client-urls={env['FTKIT_ETCD']}" for kind in ("listen", "advertise")]
    box.start("etcd-b", find_etcd(), "--data-dir=etcd-b", "--listen-peer-urls=http://127.0.0.1:2480", *urls)
    flags = (
        "--checkpoint-dir=s3://watched/run",
        "--checkpoint-every=20",
        "--expected-replicas=2",
        "--max-restarts=3",
    )
    for host in ("node-a", "node-b"):
        boot = ("unshare", "--uts", "sh", "-c", f'hostname {host}; exec "$@"', "sh")
        box.start(host, *boot, *ftkit, "run", *flags, "--", "paced.py", 10**9, env=env)
    box.start("dashboard", *ftkit, "dashboard", "--listen=127.0.0.1:8275", env=env)
    browser = [
        from_debian("chromium"),
        "--headless",
        "--no-sandbox",
        "--disable-gpu",
        "--user-data-dir=profile",
    ]

    def page():
        html = box.run(*browser, "--virtual-time-budget=3000", "--dump-dom", "http://127.0.0.1:8275/").stdout
        return re.sub(r"\s+", " ", re.sub("<[^>]*>", " ", html))

    box.wait_until(lambda: re.search(r"2 of 2 .* Newest checkpoint step \d+", page()), "a checkpoint")
    members = json.loads(box.run(*ftkit, "status", "--json", env=env).stdout)["members"]
    box.run("sh", "-c", f"kill -9 {next(one['pid'] for one in members if one['host'] == 'node-b')}")
    row = r"default: training .* node-b node-b 0 \d+ crash \S+ s SIGKILL"
    box.wait_until(lambda: re.search(row, page()), "the fault and the replica's return")
    faults = json.loads(box.run(*ftkit, "report", "s3://watched/run", "--json").stdout)["faults"]
    assert [fault["host"] for fault in faults if fault["kind"] == "crash"] == ["node-b"]
    for name in ("node-a", "node-b"):
        box.run(*ftkit, "drain", name, env=env, check=False)
