"""Declare the types of the settings as keyword arguments, for editors and type checkers.

These tools cannot derive the types from the class `Settings`. `tests/config/test_config.py` checks that
the types here match that class.
"""

from __future__ import annotations

from os import PathLike
from typing import TypedDict


class SettingArguments(TypedDict, total=False):
    """The keyword arguments of `Manager` that are settings, except `min_replicas` and `transport`.

    Passing None is the same as omitting the argument.
    """

    etcd: str | list[str] | tuple[str, ...] | None
    etcd_ca_cert: str | None
    etcd_cert: str | None
    etcd_key: str | None
    etcd_user: str | None
    job: str | None
    run_id: str | None
    replica_id: str | None
    token: str | None
    group_rank: int | None
    group_world_size: int | None
    master_addr: str | None
    master_port: int | None
    alone: bool | None
    max_replicas: int | None
    expected_replicas: int | None
    bind: str | None
    advertise: str | None
    timeout: float | None
    collective_timeout: float | None
    rendezvous_timeout: float | None
    heal_timeout: float | None
    same_host: bool | None
    heal_rate_floor: int | None
    join_timeout: float | None
    gather_window: float | None
    lease_ttl: int | None
    suspect_grace: float | None
    freeze_grace: float | None
    outage_grace: float | None
    takeover_after: float | None
    quorum_timeout: float | None
    hang_grace: float | None
    progress_timeout: float | str | None
    """A number of seconds, or "off"."""
    max_retries: int | None
    init_sync: bool | None
    copy_ahead: bool | None
    rehearse: bool | None
    stream_moments: bool | None
    planned_batch: bool | None
    planned_world_size: int | None
    replicated_ranks: bool | None
    digest_every: int | None
    checkpoint_dir: str | PathLike[str] | None
    checkpoint_every: int | None
    checkpoint_interval: float | str | None
    """A number of seconds, or a duration such as "10m"."""
    checkpoint_keep: int | None
    checkpoint_keep_every: int | None
    resume_from: str | PathLike[str] | None
    accept_changes: bool | None
    snapshot_dir: str | PathLike[str] | None
    snapshot_interval: float | str | None
    sigterm_notice: float | str | None
    drain_stragglers: bool | None
    check_gradients: bool | None
    log_format: str | None
    otel: bool | None
    keeper_log: str | None
    stats_interval: float | None
