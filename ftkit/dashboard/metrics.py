"""Convert a view to Prometheus metrics. This module needs prometheus-client (the `dashboard` extra).

The number of time series is bounded, however large the job is. Labels come from a fixed set, except for the
job's name and the names of at most `NUM_REPLICAS` replicas. Unknown values are not exported.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder

from ftkit.dashboard.board import BoardView, is_unremarkable
from ftkit.dashboard.health import HEALTHS
from ftkit.dashboard.text import state_label

NUM_REPLICAS = 64
"""The maximum number of replicas for which per-replica metrics are exported.

In a larger job, the replicas that have problems are chosen first.
"""

_STATES = ("in epoch", "healing", "waiting", "spare", "starting", "leaving", "suspect", "hung", "gone")
_PARTS = ("data", "compute", "wait", "recovery")
_ETCD_UP = "1 if etcd answers. Otherwise the other metrics are old."

_Definition = tuple[str, str, tuple[str, ...], Mapping[tuple[str, ...], float | None]]
"""A metric's name, its description, the names of its labels, and its value for each tuple of label values."""


def exposition(view: BoardView | str, accept: str) -> tuple[bytes, str]:
    """Return the metrics and their content type, in the format that an Accept header asks for.

    If etcd has never answered, pass the job's name as `view`. The only metric then reports the outage.
    """
    registry = CollectorRegistry()
    if isinstance(view, str):
        Gauge("ftkit_etcd_up", _ETCD_UP, ["ftkit_job"], registry=registry).labels(view).set(0)
    else:
        registry.register(_Collector(view))
    encode, kind = choose_encoder(accept)
    return encode(registry), kind


class _Collector:
    """The metrics of one view."""

    def __init__(self, view: BoardView) -> None:
        self._board = view

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics that have a value."""
        board = self._board
        definitions = (*_job(board), *_goodput(board), *_checkpoint(board), *_replicas(board))
        for name, about, labels, series in definitions:
            kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
            # Prometheus itself uses the label `job` for the scrape configuration.
            metric = kind(f"ftkit_{name}", about, labels=("ftkit_job", *labels))
            for values, value in series.items():
                if value is not None:
                    metric.add_metric((board.job, *values), value)
            if metric.samples:
                yield metric


def _one(name: str, about: str, value: float | None) -> _Definition:
    return name, about, (), {(): value}


def _by(name: str, about: str, label: str, values: Mapping[str, float | None]) -> _Definition:
    return name, about, (label,), {(key,): value for key, value in values.items()}


def _job(board: BoardView) -> list[_Definition]:
    healths = {health: health == board.health for health in HEALTHS}
    states = {state_label(state).replace(" ", "_"): board.counts.get(state, 0) for state in _STATES}
    return [
        _by("job_health", "1 for the job's current health, and 0 for the others.", "health", healths),
        _one("step", "The last committed step, or the last round in local training.", board.step),
        _one("steps_per_second", "The job's step rate.", board.steps_per_s),
        _one("last_step_timestamp_seconds", "When the dashboard last saw progress.", board.progress_time),
        _one("quorum_id", "The id of the current quorum.", board.epoch),
        _by("replicas", "The number of replicas in each state.", "state", states),
        _one("training_replicas", "The number of replicas that train in the quorum.", board.num_training),
        _one("expected_replicas", "The number of replicas that should train.", board.expected_replicas),
        _one("min_replicas", "The number of replicas that a step needs.", board.min_replicas),
        _one("lost_replicas", "The number of replicas that failed and have not returned.", board.num_lost),
        _one("stragglers", "The number of replicas that are consistently slow.", board.num_stragglers),
        _one("etcd_up", _ETCD_UP, not board.etcd_error),
        _one("etcd_database_size_bytes", "The size of etcd's database.", board.etcd_bytes),
        _one("etcd_database_quota_bytes", "The size at which etcd refuses writes.", board.etcd_quota_bytes),
    ]


def _goodput(board: BoardView) -> list[_Definition]:
    if (goodput := board.goodput) is None or (counters := board.counters) is None:
        return []
    return [
        _one("goodput_ratio", "The share of the time spent on committed steps.", goodput.ratio),
        _one("productive_seconds_total", "The time spent on committed steps.", counters.productive_s),
        _by("lost_seconds_total", "The time that was lost, by cause.", "cause", counters.lost_s),
    ]


def _checkpoint(board: BoardView) -> list[_Definition]:
    if (newest := board.checkpoint) is None:
        return []
    return [
        _one(
            "checkpoint_timestamp_seconds",
            "When the newest checkpoint was completed, or 0 if there is none yet.",
            newest.time or 0.0,
        ),
        _one("checkpoint_step", "The step of the newest checkpoint.", newest.step),
        _one("checkpoint_failing", "1 if the last checkpoint has failed.", bool(newest.error)),
        _one("checkpoint_non_finite", "1 if the saved state is not finite.", newest.non_finite),
    ]


def _replicas(board: BoardView) -> list[_Definition]:
    # A restarted replica has two rows until it has replaced itself in the quorum. The live row is later.
    named = {row.replica_id: row for row in board.rows}
    rows = sorted(named.values(), key=is_unremarkable)[:NUM_REPLICAS]
    return [
        _by(
            "replica_up",
            "1 if the replica is live, and 0 if it is gone or hung.",
            "replica",
            {row.replica_id: row.live for row in rows},
        ),
        (
            "replica_step_duration_seconds",
            "The mean time of each part of the replica's recent steps.",
            ("replica", "part"),
            {(row.replica_id, part): getattr(row, f"{part}_s") for row in rows for part in _PARTS},
        ),
        _by(
            "replica_transfer_ratio",
            "The finished share of a long state transfer to the replica.",
            "replica",
            {row.replica_id: row.transfer[0] / row.transfer[1] for row in rows if row.transfer},
        ),
        _by(
            "replica_straggler_cost_ratio",
            "The share of the job's time that a straggler costs.",
            "replica",
            {row.replica_id: row.straggler.cost for row in rows if row.straggler},
        ),
        _by(
            "replica_bad_gradients_total",
            "The steps in which the replica's own gradients were not finite or huge.",
            "replica",
            {row.replica_id: row.bad_gradients for row in rows if row.bad_gradients},
        ),
    ]
