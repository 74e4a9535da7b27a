"""A real job under `ftkit launch`, with a dashboard that watches it."""

import json
import signal
import time
import urllib.request

import pytest

from ftkit.cli.main import main
from tests.dashboard.conftest import eventually

SCRIPT = """
import os, pathlib, time, torch, ftkit
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = torch.utils.data.DataLoader(torch.ones(6000, 2), 2)
manager = ftkit.Manager()
model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
for epoch in manager.epochs(4):
    for batch in loader:
        optimizer.zero_grad()
        for part in ftkit.parts(batch):
            model(part).sum().backward()
        optimizer.step()
        with open("steps", "a") as file:
            print(manager.current_step(), os.getpid(), file=file)
        time.sleep(0.1)
        while pathlib.Path("hang").exists():
            time.sleep(0.1)
manager.shutdown()
"""


class Job:
    """A job of three replicas under `ftkit launch`, and what the commands say about it."""

    def __init__(self, start, folder, capsys, etcd, name):
        self.start, self.folder, self.capsys = start, folder, capsys
        self.where = ("--etcd", etcd, "--job", name)
        (folder / "train.py").write_text(SCRIPT)
        (folder / "steps").touch()

    def launch(self):
        before = self.step()
        flags = ("--groups=3", "--checkpoint-dir=saved", "--checkpoint-every=20", "--stats-interval=2")
        self.launcher = self.start("launch", *self.where, *flags, "--", "train.py")
        eventually(lambda: self.step() > before + 25, "steps", 200)

    def step(self):
        return max((step for step, _ in self.lines()), default=0)

    def lines(self):
        return [
            tuple(map(int, line.split())) for line in (self.folder / "steps").read_text().split("\n")[:-1]
        ]

    def trainers(self):
        return {pid for _, pid in self.lines()[-9:]}

    def watch(self):
        dashboard = self.start("dashboard", "--json", "--listen=127.0.0.1:0", *self.where)
        dashboard.says("url")
        self.url = json.loads(dashboard.out[0])["url"]

    def fetch(self, path):
        with urllib.request.urlopen(self.url + path, timeout=20) as answer:
            return answer.read().decode()

    def board(self):
        return json.loads(self.fetch("state.json"))["board"]

    def becomes(self, health, within_s=60):
        eventually(lambda: time.sleep(0.2) or self.board()["health"] == health, health, within_s)

    def ask(self, *words):
        self.capsys.readouterr()
        main([*words, "--json"])
        return json.loads(self.capsys.readouterr().out)

    def states(self):
        (row,) = (row for row in self.ask("jobs", *self.where[:2]) if row["job"] == self.where[-1])
        return {self.board()["health"], self.ask("status", *self.where)["state"], row["state"]}

    def report(self):
        return self.ask("report", str(self.folder / "saved"))

    def stop(self):
        self.launcher.signal(signal.SIGTERM)
        self.launcher.wait(90)


@pytest.fixture
def real(start, tmp_path, capsys, own_etcd, job):
    return Job(start, tmp_path, capsys, own_etcd.url, job)
