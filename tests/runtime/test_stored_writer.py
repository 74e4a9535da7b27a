"""A stored writer and its loggers follow the role from one replica to another."""

import copy
import logging
import random
from types import SimpleNamespace

import pytest

from ftkit.runtime.stored_writer import StoredWriter


class Job:
    """Three ranks. No rank writes after a failed step, which `writer = None` stands for."""

    def __init__(self):
        self.writer = 0
        self.ranks = [self._rank(number) for number in range(3)]

    def _rank(self, number):
        return StoredWriter(lambda: self.writer == number, lambda: self.writer not in (None, number))


@pytest.mark.parametrize("seed", range(10))
def test_each_line_is_logged_once_and_only_the_writer_has_the_log_open(tmp_path, seed):
    job, path, files, expected = Job(), tmp_path / "log", [], []

    def open_log():
        files.append(path.open("a", buffering=1))
        return files[-1]

    logs = [rank.only(open_log) for rank in job.ranks]
    methods = [log.write for log in copy.deepcopy(logs)]
    writers = [0]
    for step, writer in enumerate(random.Random(seed).choices([0, 1, 2, None], k=30)):
        job.writer = writer
        for write in methods:
            write(f"{step}\n")
        if writer is not None:
            expected.append(str(step))
            writers += [writer] if writer != writers[-1] else []
        assert [rank == True for rank in job.ranks] == [writer == at for at in range(3)]  # noqa: E712
        assert sum(not file.closed for file in files) == 1
    job.writer = None
    for log in logs:
        log.close()
    assert path.read_text().split() == expected
    assert [file.closed for file in files] == [True] * len(writers)


def test_a_test_of_the_writer_opens_a_global_logger_once():
    """Scripts call `wandb.log` or `logging.info`, and a second setup would double each line."""
    job, calls = Job(), []
    is_main = job.ranks[1]
    is_main.only(lambda: calls.append(bool(is_main)) or logging.getLogger(__name__))
    assert not calls
    for job.writer in (1, 0, 1):
        assert bool(is_main) == (job.writer == 1)
        assert calls == [True]


def test_a_handler_logs_each_record_once_and_never_asks_for_the_writer(tmp_path):
    """A record may come from any thread, or between two optimizers, where that question ends the step."""
    job = Job()
    handlers = [rank.handler(logging.FileHandler, tmp_path / "log") for rank in job.ranks]
    for step, job.writer in enumerate((0, None, 2, 0)):
        assert sum(map(bool, job.ranks)) == (job.writer is not None)
        del job.writer
        for number, handler in enumerate(handlers):
            handler.setFormatter(logging.Formatter(f"%(message)s:{number}"))
            handler.handle(logging.makeLogRecord({"msg": step, "levelno": logging.INFO}))
    for handler in handlers:
        handler.close()
    assert (tmp_path / "log").read_text().split() == ["0:0", "1:0", "2:2", "3:0"]


def test_attributes_and_items_reach_only_the_writers_logger():
    real = SimpleNamespace(summary={}, config={})
    for number, rank in enumerate(Job().ranks):
        run = rank.only(lambda: real)
        run.summary["best"] = run.name = number
        run.config.update(rank=number)
        assert bool(run) == (number == 0)
    assert vars(real) == {"summary": {"best": 0}, "config": {"rank": 0}, "name": 0}


def test_a_logger_that_the_script_has_closed_is_not_opened_by_a_later_writer(tmp_path):
    job = Job()
    for rank in job.ranks:
        with rank.only(open, tmp_path / "log", "w") as log:
            print("done", file=log)
    job.writer = 1
    assert job.ranks[1]
    assert (tmp_path / "log").read_text() == "done\n"
