"""CI's shares together hold every slow test, and each holds the tests that must always run."""

from collections import Counter
from types import SimpleNamespace

from tests import share, times


def item(name, *markers, limit=120):
    marks = dict.fromkeys((*markers, "timeout"), SimpleNamespace(args=[limit]))
    return SimpleNamespace(name=name, nodeid=name, get_closest_marker=marks.get)


def test_each_costly_job_is_in_exactly_one_share_and_the_other_tests_are_in_all(monkeypatch):
    stored = dict.fromkeys(("job", "unit", *map(times.function_of, share.ALWAYS)), times.Times(100, 100))
    monkeypatch.setattr(times, "_stored", lambda: stored)
    jobs = [item(f"job[{number}]", "slow") for number in range(50)]
    always = [item("unit"), item("new", "slow"), *(item(name, "slow") for name in share.ALWAYS)]
    never = [item("done", "quick"), item("slurm", "deploy"), item("exact", "extended", "timing")]
    shares = {
        tuple(one.name for one in share.choose(jobs + always + never, str(seed))) for seed in range(200)
    }
    counts = Counter(name for names in shares for name in names)
    assert counts == {one.name: 1 for one in jobs} | {one.name: share.SHARES for one in always}


def test_the_seed_chooses_a_few_tests_of_the_longer_tiers():
    items = [item(f"test_{number}", "slow", "extended") for number in range(100)]
    one, again, other = (share.choose(items, seed) for seed in "aab")
    assert one == again != other
    assert len(one) == share.SAMPLED


def test_one_long_test_comes_first_and_an_endless_one_is_left_out():
    items = [item(f"short[{number}]") for number in range(50)]
    items += [item("endless", limit=3600), *(item(f"long[{number}]", limit=600) for number in range(5))]
    assert [one.name.partition("[")[0] for one in share.ordered(items, "a")] == ["long"] + 50 * ["short"]
