"""After a training, each rank gets all results of an evaluation, whatever its peers do.

One thread advances the ranks in turn, and their results travel over real sockets.
"""

from __future__ import annotations

import threading
import time
import weakref
from itertools import islice

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from ftkit.preparation.evaluation import relay as relay_module
from ftkit.preparation.evaluation import relayed
from ftkit.preparation.evaluation.relay import Relay, _Contact, _Inbox
from ftkit.preparation.evaluation.relayed import RelayedPass
from transport import net

POSITIONS = [*range(30)]


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


@pytest.fixture
def connect(monkeypatch):
    monkeypatch.setattr(relayed, "_WORK_PER_CHECK", 0)  # A rank then sends after each batch.

    def connect(size):
        inboxes = [_Inbox() for _ in range(size)]
        servers = [net.Server(b"token", "127.0.0.1", heard=inbox.add) for inbox in inboxes]
        contacts = [_Contact(str(at), 0, "127.0.0.1", one.port, b"token") for at, one in enumerate(servers)]
        return [Relay(own, contacts, *rest) for own, *rest in zip(contacts, servers, inboxes, strict=True)]

    return connect


class Rank:
    """Evaluates batches of one number. With `collects`, that number also goes into a watched list."""

    def __init__(self, relay, *, data=POSITIONS, weight=1.0, step=lambda x: 2 * x, collects=None):
        self.relay = relay
        self.step = step
        self.collects = collects
        self.evaluated = []
        self.collected = []
        model = torch.nn.ParameterList([torch.tensor(weight)])
        self.division = RelayedPass(relay, model, DataLoader(data), lambda: [*self.collected])
        self.is_divided = self.division.begin()
        self.batches = self.division.batches()

    def evaluate(self, batch):
        self.evaluated.append(int(batch))
        if int(batch) == self.collects:
            self.collected.append(int(batch))
        return self.step(int(batch))

    def advance(self, count=None):
        for position, batch in islice(self.batches, count):
            self.division.results[position] = self.evaluate(batch)

    def finish(self):
        self.advance()
        return [self.evaluate(batch) if one is None else one for one, batch in self.division.in_order()]

    def receive(self, count):
        wait_until(lambda: len(self.relay._inbox.results) >= count)


DOUBLED = [2 * x for x in POSITIONS]


def test_a_pass_with_an_unfinished_loader_is_freed_without_a_garbage_collection(connect):
    """torch waits five seconds for each worker of an iterator that it finds in a cycle."""
    [relay] = connect(1)
    division = RelayedPass(relay, torch.nn.Linear(1, 1), DataLoader(POSITIONS), list)
    assert division.begin()
    freed = weakref.ref(division)
    del division
    assert freed() is None


def test_a_rank_whose_peers_never_come_evaluates_everything_in_order(connect):
    relays = connect(3)
    rank = Rank(relays[1])
    assert rank.finish() == DOUBLED
    assert rank.evaluated == POSITIONS


def test_a_late_rank_evaluates_only_the_first_batch_after_its_peer_has_gone(connect):
    early, late = map(Rank, connect(2))
    early.finish()
    del early
    late.receive(len(POSITIONS))
    assert late.finish() == DOUBLED
    assert late.evaluated == [0]


def test_a_rank_takes_its_share_first_and_then_what_a_dead_peer_has_not_sent(connect):
    dying, survivor = map(Rank, connect(2))
    dying.advance(5)  # It has evaluated the fifth batch, but not sent it.
    survivor.receive(4)
    assert survivor.finish() == DOUBLED
    assert survivor.evaluated[:14] == [0, *range(5, 30, 2)]
    assert sorted(survivor.evaluated) == [0, *range(4, 30)]


def test_a_batch_with_an_effect_runs_on_each_rank(connect):
    first, second = (Rank(relay, collects=7) for relay in connect(2))
    assert first.finish() == DOUBLED
    assert first.evaluated == POSITIONS
    second.receive(7)
    assert second.finish() == DOUBLED
    assert first.collected == second.collected == [7]


@pytest.mark.parametrize(
    "other", [{"weight": 2.0}, {"data": [-1, *POSITIONS[1:]]}, {"data": range(31)}, {"step": lambda x: x + 1}]
)
def test_the_results_of_another_evaluation_are_ignored(connect, other):
    relays = connect(2)
    Rank(relays[0], **{"step": lambda x: 0, **other}).finish()
    rank = Rank(relays[1])
    rank.receive(len(POSITIONS))
    assert rank.finish() == DOUBLED


def test_a_repeated_call_does_not_get_the_results_of_the_earlier_one(connect):
    relays = connect(2)
    for relay in relays:
        Rank(relay, step=lambda x: 3 * x).finish()
    rank = Rank(relays[1])
    rank.receive(len(POSITIONS))
    assert rank.finish() == DOUBLED


def test_results_that_would_need_pickle_are_computed_on_each_rank(connect):
    for relay in connect(2):
        rank = Rank(relay, step=lambda x: ValueError(x) if x % 2 else x)
        assert [str(one) for one in rank.finish()] == [str(x) for x in POSITIONS]


def test_a_loader_that_draws_random_numbers_is_left_alone(connect):
    class Noise(Dataset):
        def __len__(self):
            return 4

        def __getitem__(self, _):
            return torch.rand(())

    assert not Rank(connect(2)[0], data=Noise()).is_divided


def test_a_rank_keeps_only_the_newest_results_of_its_peers(connect, monkeypatch):
    monkeypatch.setattr(relay_module, "MOST_BYTES", 25)
    sender, receiver = connect(2)
    for position in range(5):
        sender.send("key", position, bytes(10))
    wait_until(lambda: receiver.get("key", 4) and not receiver.get("key", 2))
    assert [receiver.get("key", position) is not None for position in range(5)] == [False] * 3 + [True] * 2


def test_a_dropped_relay_ends_its_threads(connect):
    before = {*threading.enumerate()}
    relays = connect(2)
    threads = {one for one in threading.enumerate() if one.name.startswith("ftkit-relay")} - before
    assert len(threads) == 4
    relays.clear()
    wait_until(lambda: not any(thread.is_alive() for thread in threads))


@pytest.mark.slow
@pytest.mark.filterwarnings("default")  # Lightning issues warnings
@pytest.mark.parametrize("outlet", ["return", "global", "attribute", "writer"])
def test_lightning_divides_a_prediction_only_if_its_step_returns_the_outputs(connect, outlet):
    from ftkit.lightning import FtkitStrategy
    from tests.support.lightning_module import lightning

    evaluated = []
    written = []

    class Writer(lightning.pytorch.callbacks.BasePredictionWriter):
        def write_on_batch_end(self, trainer, module, prediction, indices, *_):
            written.extend(indices)

    class Module(lightning.LightningModule):
        def on_predict_start(self):
            self.total = torch.zeros(())

        def predict_step(self, batch):
            evaluated.append(int(batch))
            if outlet == "attribute":
                self.total += batch.sum()
            return None if outlet == "global" else 2 * batch

    relays = connect(2)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    for relay in relays:
        strategy = FtkitStrategy(alone=True)
        strategy._relay = relay
        callbacks = [Writer()] * (outlet == "writer")
        trainer = lightning.Trainer(accelerator="cpu", strategy=strategy, callbacks=callbacks, **quiet)
        found = trainer.predict(Module(), DataLoader(POSITIONS))
        assert outlet == "global" or torch.cat(found).tolist() == DOUBLED
        relays[0].send("end", 0, b"end")
        wait_until(lambda: relays[1].get("end", 0))
    assert evaluated == POSITIONS + ([0] if outlet == "return" else POSITIONS)
    assert written == POSITIONS * 2 * (outlet == "writer")
