"""Features take part in the step through one interface, in the order of their registration."""

import logging
import re
import threading
from pathlib import Path
from types import SimpleNamespace

import ftkit
from ftkit.manager import wrapper_interface
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.step.ballot import FeatureBallot

GUIDE = Path(__file__).resolve().parents[2] / "CONTRIBUTING.md"


def step(manager):
    manager.start_step()
    committed = manager.should_commit()
    manager.finish_step()
    return committed


def test_the_example_of_the_guide_learns_the_maximum_of_all_replicas(replicas, caplog):
    (source,) = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    assert len(source.splitlines()) < 50
    example, own = {"__name__": "example"}, threading.local()
    exec(source, example)
    # The replicas are threads of one process, so their real peaks would be equal.
    usage = SimpleNamespace(RUSAGE_SELF=0, getrusage=lambda _: SimpleNamespace(ru_maxrss=own.kib))
    example["resource"] = usage
    caplog.set_level(logging.INFO, "example")

    def run(manager, i):
        own.kib, feature = (100 + i) << 10, example["PeakMemory"]()
        wrapper_interface(manager).add_feature(feature)
        while not step(manager):
            pass
        return feature.peak_mib

    assert replicas(2, run) == [101, 101]
    assert caplog.text.count("has used 101 MiB") == 2


def test_features_and_hooks_are_called_in_one_order():
    calls = []

    class Recorder(Feature):
        def ballot(self):
            calls.append("ballot")
            return Numbers()

    recorder = Recorder()
    for event in [
        "before_step",
        "on_quorum",
        "on_vote",
        "before_ballot",
        "read_ballot",
        "on_commit",
        "on_abort",
    ]:
        setattr(recorder, event, lambda *_, event=event: calls.append(event))
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        manager.on_commit(lambda: calls.append("earlier hook"))
        wrapper_interface(manager).add_feature(recorder)
        manager.on_commit(lambda number: calls.append(f"later hook {number}"))
        assert step(manager)
        first = ["before_step", "on_quorum", "on_vote", "before_ballot", "ballot"]
        assert calls == [*first, "read_ballot", "earlier hook", "on_commit", "later hook 1"]
        calls.clear()
        manager.start_step()
        manager.report_error(RuntimeError("lost"), at_once=False)
        assert not manager.should_commit()
        assert calls == ["before_step", "on_vote", "before_ballot", "ballot", "on_abort"]


def test_each_feature_receives_its_own_part_of_both_rounds():
    class Fixed(Feature):
        def __init__(self, numbers):
            self.numbers = numbers

        def ballot(self):
            return self.numbers

        def read_ballot(self, reduced):
            self.numbers = reduced

    features = [Fixed(Numbers([1], [2, 3], [4], 10)), Fixed(None), Fixed(Numbers([5, 6], [], [7], 20))]
    ballot = FeatureBallot(features)
    assert (ballot.across, ballot.position) == ([1, 5, 6, 2, 3], 30)
    across = [number + 100 for number in ballot.across]
    within = [number + 1000 for number in ballot.within(across)]
    for feature, numbers in ballot.results(across, within).items():
        feature.read_ballot(numbers)
    assert [feature.numbers for feature in features] == [
        Numbers([1101], [102, 103], [1004], 10),
        None,
        Numbers([1105, 1106], [], [1007], 20),
    ]
