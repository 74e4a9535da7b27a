"""Tests of the available memory, which decides whether a source or a snapshot may make a copy."""

import pytest

from transport import free_memory


@pytest.mark.parametrize("limited", [".", "job", "job/step"])
def test_each_limit_counts_and_the_page_cache_is_available(limited, tmp_path, monkeypatch):
    """A container's limit is on the root, Slurm's is on a parent, and cached files fill either."""
    (tmp_path / "job/step").mkdir(parents=True)
    for group in (".", "job", "job/step"):
        (tmp_path / group / "memory.max").write_text("9000\n" if group == limited else "max\n")
        (tmp_path / group / "memory.current").write_text("9000\n")
        (tmp_path / group / "memory.stat").write_text("anon 3000\nfile 6000\nshmem 1000\n")
    (tmp_path / "own").write_text("0::/job/step\n")
    monkeypatch.setattr(free_memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(free_memory, "_OWN_CGROUP", tmp_path / "own")
    assert free_memory.available_memory() == 5000


@pytest.mark.parametrize("limited", [".", "job", "job/step"])
def test_a_limit_of_cgroup_version_1_counts(limited, tmp_path, monkeypatch):
    """Such a host also lists an empty hierarchy of version 2, and writes no limit as a huge number."""
    (tmp_path / "memory/job/step").mkdir(parents=True)
    for group in (".", "job", "job/step"):
        folder = tmp_path / "memory" / group
        (folder / "memory.limit_in_bytes").write_text("9000\n" if group == limited else f"{2**63 - 4096}\n")
        (folder / "memory.stat").write_text("rss 10\ntotal_cache 6000\ntotal_rss 3000\ntotal_shmem 1000\n")
    (tmp_path / "own").write_text("5:devices:/other\n4:memory:/job/step\n0::/\n")
    monkeypatch.setattr(free_memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(free_memory, "_OWN_CGROUP", tmp_path / "own")
    assert free_memory.available_memory() == 5000


def test_a_kernel_that_does_not_estimate_available_memory_has_its_free_memory(tmp_path, monkeypatch):
    (tmp_path / "meminfo").write_text("MemTotal:  9 kB\nMemFree:  2 kB\n")
    monkeypatch.setattr(free_memory, "_MEMINFO", tmp_path / "meminfo")
    assert free_memory.available_memory() == 2048


def test_a_kernel_without_cgroups_has_the_memory_of_the_host(tmp_path, monkeypatch):
    monkeypatch.setattr(free_memory, "_OWN_CGROUP", tmp_path / "missing")
    assert free_memory.available_memory() > 1 << 20


@pytest.mark.parametrize("mount", ["cpu,memory", "memory,cpu", "memory", "."])
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"stat": "total_rss 3000\ntotal_shmem 1000"}, 5000),
        ({"stat": "total_rss 3000\ntotal_inactive_file 2000", "usage_in_bytes": "8000"}, 3000),
        ({"usage_in_bytes": "8000"}, 1000),
        ({"stat": "total_rss 3000"}, 9000 - 6 * 1024),
    ],
)
def test_neither_a_shared_mount_nor_a_missing_counter_hides_used_memory(
    mount, files, expected, tmp_path, monkeypatch
):
    """Old kernels do not count the files in /dev/shm separately. At worst, all of the host's use counts."""
    (tmp_path / mount / "job").mkdir(parents=True)
    for name, text in {"limit_in_bytes": "9000", **files}.items():
        (tmp_path / mount / "job" / f"memory.{name}").write_text(text)
    (tmp_path / "own").write_text("5:devices:/other\n4:cpu,memory:/job\n0::/\n")
    (tmp_path / "meminfo").write_text("MemTotal: 106 kB\nMemFree: 1 kB\nMemAvailable: 100 kB\n")
    monkeypatch.setattr(free_memory, "_MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(free_memory, "_CGROUPS", tmp_path)
    monkeypatch.setattr(free_memory, "_OWN_CGROUP", tmp_path / "own")
    assert free_memory.available_memory() == expected
