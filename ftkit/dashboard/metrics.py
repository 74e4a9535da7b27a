"""Convert a snapshot to Prometheus metrics. This module needs prometheus-client (the `dashboard` extra).

The number of time series is bounded, however large the job is. Labels come from a fixed set, except for the
job's name and the names of at most `NUM_REPLICAS` replicas. Unknown values are not exported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry, Gauge
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.exposition import choose_encoder

from ftkit.dashboard.board import Row, Snapshot, is_unremarkable
from ftkit.dashboard.health import HEALTHS
from ftkit.dashboard.text import state_label

NUM_REPLICAS = 64
"""The maximum number of replicas for which per-replica metrics are exported.

In a larger job, the replicas that have problems are chosen first.
"""

_STATES = ("in epoch", "healing", "waiting", "spare", "starting", "leaving", "suspect", "hung", "gone")
_PARTS = ("data", "compute", "wait", "recovery")
_ETCD_UP = "1 if etcd answers. Otherwise the other metrics are old."

Series = Iterable[tuple[tuple[str, ...], float | None]]
"""The data of one Prometheus metric: a `(label values, value)` pair for each time series."""


def exposition(snapshot: Snapshot | str, accept: str) -> tuple[bytes, str]:
    """Return the metrics and their content type, in the format that an Accept header asks for.

    If etcd has never answered, pass the job's name as `snapshot`. The only metric then reports the outage.
    """
    registry = CollectorRegistry()
    if isinstance(snapshot, str):
        Gauge("ftkit_etcd_up", _ETCD_UP, ["ftkit_job"], registry=registry).labels(snapshot).set(0)
    else:
        registry.register(_Collector(snapshot))
    encode, kind = choose_encoder(accept)
    return encode(registry), kind


class _Collector:
    """The metrics of one snapshot."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._board = snapshot

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics that have a value."""
        for metric in (*self._job(), *self._goodput(), *self._checkpoint(), *self._replicas()):
            if metric.samples:
                yield metric

    def _metric(self, name: str, about: str, labels: tuple[str, ...], series: Series) -> Metric:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        # Prometheus itself uses the label `job` for the scrape configuration.
        metric = kind(f"ftkit_{name}", about, labels=("ftkit_job", *labels))
        for values, value in series:
            if value is not None:
                metric.add_metric((self._board.job, *values), value)
        return metric

    def _one(self, name: str, about: str, value: float | None) -> Metric:
        return self._metric(name, about, (), [((), value)])

    def _by(self, name: str, about: str, label: str, values: Mapping[str, float | None]) -> Metric:
        return self._metric(name, about, (label,), [((key,), value) for key, value in values.items()])

    def _job(self) -> Iterator[Metric]:
        board, one = self._board, self._one
        healths = {health: health == board.health for health in HEALTHS}
        yield self._by(
            "job_health", "1 for the job's current health, and 0 for the others.", "health", healths
        )
        yield one("step", "The last committed step, or the last round in local training.", board.step)
        yield one("steps_per_second", "The job's step rate.", board.steps_per_s)
        yield one("last_step_timestamp_seconds", "When the dashboard last saw progress.", board.progress_time)
        yield one("quorum_id", "The id of the current quorum.", board.epoch)
        states = {state_label(state).replace(" ", "_"): board.counts.get(state, 0) for state in _STATES}
        yield self._by("replicas", "The number of replicas in each state.", "state", states)
        yield one("training_replicas", "The number of replicas that train in the quorum.", board.num_training)
        yield one("expected_replicas", "The number of replicas that should train.", board.expected_replicas)
        yield one("min_replicas", "The number of replicas that a step needs.", board.min_replicas)
        yield one(
            "lost_replicas", "The number of replicas that failed and have not returned.", board.num_lost
        )
        yield one("stragglers", "The number of replicas that are consistently slow.", board.num_stragglers)
        yield one("etcd_up", _ETCD_UP, not board.etcd_error)
        yield one("etcd_database_size_bytes", "The size of etcd's database.", board.etcd_bytes)
        yield one(
            "etcd_database_quota_bytes", "The size at which etcd refuses writes.", board.etcd_quota_bytes
        )

    def _goodput(self) -> Iterator[Metric]:
        if (goodput := self._board.goodput) is not None:
            yield self._one("goodput_ratio", "The share of the time spent on committed steps.", goodput.ratio)
            yield self._one(
                "productive_seconds_total", "The time spent on committed steps.", goodput.productive_s
            )
            yield self._by("lost_seconds_total", "The time that was lost, by cause.", "cause", goodput.lost_s)

    def _checkpoint(self) -> Iterator[Metric]:
        if (newest := self._board.checkpoint) is not None:
            about = "When the newest checkpoint was completed, or 0 if there is none yet."
            yield self._one("checkpoint_timestamp_seconds", about, newest.time or 0.0)
            yield self._one("checkpoint_step", "The step of the newest checkpoint.", newest.step)
            yield self._one("checkpoint_failing", "1 if the last checkpoint has failed.", bool(newest.error))
            yield self._one("checkpoint_non_finite", "1 if the saved state is not finite.", newest.non_finite)

    def _replicas(self) -> Iterator[Metric]:
        # A restarted replica has two rows until it has replaced itself in the quorum. The live row is later.
        named = {row.replica_id: row for row in self._board.rows}
        rows: dict[str, Row] = dict(sorted(named.items(), key=lambda i: is_unremarkable(i[1]))[:NUM_REPLICAS])
        live = {name: row.live for name, row in rows.items()}
        yield self._by(
            "replica_up", "1 if the replica is live, and 0 if it is gone or hung.", "replica", live
        )
        times = [((name, part), getattr(row, f"{part}_s")) for name, row in rows.items() for part in _PARTS]
        about = "The mean time of each part of the replica's recent steps."
        yield self._metric("replica_step_duration_seconds", about, ("replica", "part"), times)
        copied = {name: row.transfer[0] / row.transfer[1] for name, row in rows.items() if row.transfer}
        about = "The finished share of a long state transfer to the replica."
        yield self._by("replica_transfer_ratio", about, "replica", copied)
        costs = {name: row.straggler.cost for name, row in rows.items() if row.straggler}
        about = "The share of the job's time that a straggler costs."
        yield self._by("replica_straggler_cost_ratio", about, "replica", costs)
        bad = {name: row.bad_gradients for name, row in rows.items() if row.bad_gradients}
        about = "The steps in which the replica's own gradients were not finite or huge."
        yield self._by("replica_bad_gradients_total", about, "replica", bad)
