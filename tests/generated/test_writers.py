"""The judge accepts a log line or a file only from the writer."""

import pytest

from tests.generated.writers import SETUP, Life, wrong_writes


def life(name, steps, writes, start=-1, rank=0):
    """`steps` holds the members of the steps at the times 1, 2 and so on."""
    commits = [{"time": time, "members": [*members]} for time, members in enumerate(steps, 1)]
    return Life(name, rank, start, commits, [{"time": time, "name": name} for time, name in writes.items()])


@pytest.mark.parametrize(
    ("lives", "faults", "is_right"),
    [
        ([life("a", ["ab", "ab"], {0: SETUP, 1.5: "line 0", 2.5: "best.pt"})], [], True),
        ([life("b", ["ab", "ab"], {1.5: "best.pt"})], [], False),
        ([life("b", ["ab", "b"], {1.5: "best.pt"})], [1.2], True),
        ([life("b", ["ab"] * 4, {4.5: "line 1"})], [4.2], True),
        ([life("b", ["ab"] * 4, {4.5: "line 1"})], [1.2], False),
        ([life("a", ["ba"], {0.5: "line 0"}, start=0)], [0.2], False),
        ([life("a", ["ab"], {1.5: "line 0"}, rank=1)], [], False),
        ([life("a", ["ab"], {1.5: "own/random_states_1.pkl"}, rank=1)], [], True),
        ([life("b", ["ab"] * 2, {1.5: "own/new/random_states_1.pkl"})], [], True),
        ([life("b", ["ab"] * 2, {1.5: "own/new/optimizer.bin"})], [], False),
        ([life("a", ["ab"], {0: SETUP}), life("b", ["ab"], {0: SETUP})], [], False),
        ([life("a", ["ab"], {0.5: SETUP}, start=0)], [0.2], False),
    ],
)
def test_a_write_is_right_only_on_the_first_member(lives, faults, is_right):
    assert (not [*wrong_writes(lives, {-1}, faults)]) == is_right


@pytest.mark.parametrize(("name", "is_right"), [("trainer-0", True), ("trainer-1", False)])
def test_only_the_first_name_has_rank_zero_in_the_setup_after_a_restart(name, is_right):
    restarted = life(name, [], {0.5: SETUP}, start=0)
    assert (not [*wrong_writes([restarted], {-1}, [0.2], ranks_by_name=True)]) == is_right
