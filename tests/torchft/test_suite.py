"""torchft's own tests pass under the switch, except those for which this file gives a reason."""

import json
import re
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.conftest import install_apart
from tests.torchft.packages import NIGHTLY

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.timeout(2400)]

PAGE = Path(__file__).parents[2] / "docs/toolkit.md"
BY_TIMING = "test_join_timeout_behavior"
"""This test may pass on a fast machine. It counts as a failure anyway."""
OF_INTERNALS = [
    # They replace torchft's RPC client with a mock, and ftkit has no such client.
    (["manager_test"], 30),
    # They replace the manager with a mock, but ftkit's wrappers need a real one. One test covers a helper
    # that ftkit does not support.
    (["ddp_test", "optim_test", "local_sgd_test"], 13),
    # They check torchft's rendezvous through mocks and private functions.
    (["reconfigure_test"], 6),
    # They test torchft's timers, pipes, lock and futures, which ftkit does not have.
    (["futures_test", "multiprocessing_test", "checkpointing.rwlock_test", "_test.managed_work_test"], 15),
]
"""The modules that check how torchft is built, and the number of their tests."""
FAILING = [
    # They expect urllib's errors with torchft's texts, and that a timeout of zero fails.
    (["test_checkpoint_server_[01]_*"], 2),
    # It expects torch's text for a rendezvous that times out.
    (["test_gloo_timeout"], 1),
    # It creates only one of two ranks, but ftkit's `Manager` waits for its whole group. It also expects
    # gRPC's text.
    (["test_quorum_timeout"], 1),
    # They inspect the subprocess in which torchft runs a process group. ftkit needs no such subprocess.
    (["test_baby_gloo_apis", "test_reconfigure_baby_process_group"], 2),
    # It allows 0.4 s for the first quorum, but ftkit first starts a keeper process.
    (["test_join_timeout_behavior"], 1),
    # ftkit does not support `LighthouseClient`.
    (["test_lighthouse_client_behavior", "test_heartbeat_round_trip"], 2),
    # It expects the surviving replica to wait for the restarted one, instead of making inner steps.
    (["test_diloco_mocked_failure_recovery_0"], 1),
    # It reads the docstrings of classes that ftkit does not support.
    (["test_coordination_docs"], 1),
]
"""The name patterns of the other tests that fail, and their number."""


def test_nine_in_ten_pass_and_all_others_have_a_reason(tmp_path, python_offline):
    packages = install_apart(tmp_path / "packages", *NIGHTLY)
    output = python_offline(tmp_path, "", "-m", "tests.torchft.suite", packages)
    results = [json.loads(line) for line in output.splitlines()]
    for name, verdict, why in results:
        assert verdict != "skip" or re.search("CUDA|GPU|NCCL|torchcomms|requires native", why), name
    ran = {name for name, verdict, _ in results if verdict != "skip"}
    failed = {name: why for name, verdict, why in results if verdict == "fail" or name.endswith(BY_TIMING)}

    internal = set()
    for modules, count in OF_INTERNALS:
        names = {name for name in ran if name.startswith(tuple(f"{module}." for module in modules))}
        assert len(names) == count, modules
        internal |= names
    explained = set()
    for patterns, count in FAILING:
        names = {name for name in ran - internal if any(fnmatch(name, f"*.{one}") for one in patterns)}
        assert len(names) == count, patterns
        explained |= names
    assert {name: why for name, why in failed.items() if name not in internal | explained} == {}
    assert explained - failed.keys() == set(), "these tests pass, so remove them from FAILING"

    behavior = ran - internal
    assert len(behavior - explained) >= 0.9 * len(behavior)
    page = " ".join(PAGE.read_text(encoding="utf-8").split())
    assert f"{len(behavior - explained)} of {len(behavior)} pass" in page
    assert len(internal - failed.keys()) == 1
