"""Decide whether a replica group may join the job, by comparing its settings and model with the job's.

The first member writes the job's `config` key, and all other members must match it. If no member is live, a
group with different settings restarts the job with those settings. If two live processes use the same replica
id, the second one is refused, unless the first is about to leave.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

from msgspec.structs import replace

from ftkit.config.token import HOW_TO_SET
from ftkit.core.experiment import IN_EARLIER_TRAINING
from ftkit.core.layout import first_difference
from ftkit.core.model import JobConfig, Policy, Record
from ftkit.core.protocol import HOW_TO_UPGRADE, PROTOCOL
from ftkit.errors import JobMismatch, KeeperError, Overtaken
from ftkit.etcd.client import Etcd, Put, Unchanged
from ftkit.etcd.keys import JobKeys, decode, encode, read
from ftkit.keeper.experiments import Experiments

_AGREED = (
    "min_replicas",
    "max_replicas",
    "group_world_size",
    "outage_grace",
    "takeover_after",
    "digest_every",
)
_SET_OR_NOT = {"checkpoints": "checkpoint_dir", "snapshots": "snapshot_dir"}
_CHOICES = {None: "not set", True: "on", False: "off"}

_OTHER_TOKEN = "this replica's token differs from the one that the job was started with"

_MAX_LAYOUT_BYTES = 400_000
"""The size limit for the model layout in the config, because an etcd request is limited to 1.5 MB.

A larger layout is omitted. The fingerprint still detects a different model.
"""


class Admitted(NamedTuple):
    """A confirmation that a replica group may join the job.

    The group may register only while `conditions` hold, which name the keys that it was checked against.
    `token` is the secret that the job's members share.
    """

    conditions: tuple[Unchanged, ...]
    token: str
    doubt: str = ""
    """The warning for a group that joins although it may be another experiment."""


def own_config(
    policy: Policy,
    *,
    group_world_size: int,
    digest_every: int,
    checkpoints: bool = False,
    snapshots: bool = False,
    planned_batch: bool | None = False,
    plan: int = 0,
    token: str | None,
    fingerprint: str,
    layout: tuple[str, ...],
) -> JobConfig:
    """Build the job config that this replica group stores in etcd if it is the job's first member.

    A `group_world_size` of 0 allows groups with different numbers of ranks.
    """
    return JobConfig(
        schema=PROTOCOL,
        min_replicas=policy.min_replicas,
        max_replicas=policy.max_replicas,
        expected_replicas=policy.expected_replicas,
        start_timeout=policy.start_timeout,
        group_world_size=group_world_size,
        outage_grace=policy.outage_grace,
        takeover_after=policy.takeover_after,
        digest_every=digest_every,
        checkpoints=checkpoints,
        snapshots=snapshots,
        planned_batch=planned_batch,
        plan=plan,
        token_sha256=_digest(token) if token else "",
        fingerprint=fingerprint,
        layout=layout if sum(len(line) + 3 for line in layout) <= _MAX_LAYOUT_BYTES else (),
    )


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def difference(ours: JobConfig, theirs: JobConfig) -> str | None:
    """Describe the first setting in which a group differs from its job, or return None if they match."""
    if ours.schema != theirs.schema:
        return f"this replica uses protocol version {ours.schema}, but the job uses version {theirs.schema}"
    if ours.planned_batch != theirs.planned_batch:  # This comes first, because it sets max_replicas.
        here, there = (_CHOICES[one.planned_batch] for one in (ours, theirs))
        return f"planned_batch is {here} here and {there} in the job"
    for name, setting in _SET_OR_NOT.items():
        if getattr(ours, name) != getattr(theirs, name):
            where = "here but not in the job" if getattr(ours, name) else "in the job but not here"
            return f"{setting} is set {where}"
    if ours.plan and theirs.plan and ours.plan != theirs.plan:
        return f"planned_world_size is {ours.plan} here and {theirs.plan} in the job"
    for name in _AGREED:
        mine = getattr(ours, name)
        jobs = getattr(theirs, name)
        if mine != jobs:
            return f"{name} is {_text(name, mine)} here and {_text(name, jobs)} in the job"
    if ours.token_sha256 != theirs.token_sha256:
        return _OTHER_TOKEN
    if ours.fingerprint and theirs.fingerprint and ours.fingerprint != theirs.fingerprint:
        found = first_difference(ours.layout, theirs.layout)
        return None if found is None else f"the model differs: {found}"
    return None


def _text(name: str, value: float) -> str:
    return "unrestricted" if name == "group_world_size" and not value else f"{value:g}"


class Admission:
    """The procedure that admits one replica group to its job.

    Pass `takeover` if the group is already a member and only its keeper process is new. Its value is the id
    of the group's current start (the incarnation).

    A script may run several trainings in sequence. `training` is the index of the current one, and the group
    waits for members that are still in an earlier training. Pass None if the script cannot skip a training.
    The group then trains with whichever members are present.
    """

    def __init__(
        self,
        etcd: Etcd,
        keys: JobKeys,
        replica_id: str,
        config: JobConfig,
        *,
        training: int | None = None,
        takeover: str | None = None,
        notice_s: float = 0.0,
    ) -> None:
        self._etcd = etcd
        self._keys = keys
        self._replica_id = replica_id
        self._config = config
        self._training = training
        self._takeover = takeover
        self._experiments: Experiments | None = None
        self.notice_s = notice_s
        """The setting `sigterm_notice`. A predecessor may not yet have said that it is leaving."""
        self.is_member = False
        """Whether this group has already registered itself in etcd as a member of the job.

        A registered group is not refused even if its settings differ from the job's config in etcd.
        """

    def require(self, experiments: Experiments) -> None:
        """Admit the group only after this comparison with the job."""
        self._experiments = experiments

    @property
    def first_writes(self) -> list[Put]:
        """The keys that the group writes when it first registers as a member."""
        return [self._experiments.write] if self._experiments and self._experiments.write else []

    @property
    def waits_for_name(self) -> bool:
        """Whether a live process with this group's name is its predecessor, and not a mistake."""
        return self._experiments is not None and self._experiments.waits_for_name

    def admit(self) -> Admitted | str:
        """Check this group against the job's config in etcd, and write that config if it is missing.

        The result is `Admitted`, or a string with the reason why the group must wait. If etcd has lost its
        data, a running group writes the config back (invariant I8).

        Raises:
            JobMismatch: live members have agreed on a different config, or train another experiment.
            Overtaken: the other members are in a later training.
            KeeperError: the group was declared dead while it had no keeper.
            EtcdError: etcd is currently unusable.
        """
        turn: Unchanged | str | None = None
        if not self.is_member:
            if self._takeover is not None:
                self._check_alive()
            elif self._training is not None:
                turn = self._take_turn(self._training)
        if isinstance(turn, str):
            return f"waiting for {turn} {IN_EARLIER_TRAINING}"
        admitted = self._agree_on_config()
        if turn is not None:
            admitted = admitted._replace(conditions=(*admitted.conditions, turn))
        if self._experiments is None:
            return admitted
        return self._experiments.compare() or admitted._replace(doubt=self._experiments.doubt)

    def _agree_on_config(self) -> Admitted:
        while True:
            kv = self._etcd.get(self._keys.config)
            token = self._keys.token  # An embedded etcd's token is known only after a request.
            assert token, "every member has a token"
            self._config = replace(self._config, token_sha256=_digest(token))
            theirs: JobConfig | None = None if kv is None else decode("config", kv.key, kv.value)
            if theirs is not None and theirs.membership_only != self._config.membership_only:
                self._check_kind(theirs)
            elif kv is not None and theirs is not None:
                differs = None if self.is_member else difference(self._config, theirs)
                if differs is None:
                    self._config = theirs
                    return Admitted((Unchanged(kv.key, kv.mod_revision),), token)
                if self._others():
                    if self._etcd.get(self._keys.config) != kv:  # That member has just replaced the config.
                        continue
                    advice = self._advice(differs, theirs)
                    raise JobMismatch(f"{self._replica_id} cannot join: {differs}. {advice}")
            written = self._etcd.txn(
                [Unchanged(self._keys.config, 0 if kv is None else kv.mod_revision)],
                [Put(self._keys.config, encode(self._config))],
            )
            if written.succeeded:
                return Admitted((Unchanged(self._keys.config, written.revision),), token)

    def _advice(self, differs: str, theirs: JobConfig) -> str:
        if theirs.schema != self._config.schema:
            return HOW_TO_UPGRADE
        if differs == _OTHER_TOKEN:
            return (
                "Give it the job's FTKIT_TOKEN, or choose another job name. Without that variable, each "
                f"host, container and user has another token. {HOW_TO_SET}"
            )
        return (
            f"All members must match the job's config (etcd key {self._keys.config}); correct this "
            "replica's configuration, or choose another job name"
        )

    def _check_kind(self, theirs: JobConfig) -> None:
        """Refuse a job of the other kind, even while it has no live member, as during a restart."""
        if self.is_member and theirs.membership_only:
            return  # I8: etcd has lost its data, and a running training takes its job back.
        kind = "belongs to programs that use Membership" if theirs.membership_only else "is a training job"
        raise JobMismatch(
            f"{self._replica_id} cannot join, because the job at {self._keys.prefix} {kind}; choose "
            "another job name, or remove that job with `ftkit delete` if it is over"
        )

    def _check_alive(self) -> None:
        """Raise KeeperError if etcd records that this replica group has died since it last started.

        A keeper makes this check when it replaces a keeper that has died. The
        group may have been declared dead in the meantime.
        """
        departed = read(self._etcd, "departed", self._keys.departed_of(self._replica_id))
        if departed is not None and departed.incarnation == self._takeover:
            raise KeeperError(
                f"{self._replica_id} was declared dead ({departed.how}) while it had no keeper; "
                "restart this replica"
            )

    def _others(self) -> list[Record | None]:
        own = self._keys.member_of(self._replica_id)
        kvs, _ = self._etcd.list(self._keys.members)
        return [decode("members", kv.key, kv.value) for kv in kvs if kv.key != own]

    def _take_turn(self, training: int) -> Unchanged | str:
        """Open the job for this training, and return the condition that it is still open, or whom to await.

        A group registers only while the key names its training, and lists the members after it has read the
        key. It therefore sees every member of another training, even one that starts at the same moment.
        """
        key = self._keys.training
        value = str(training).encode()
        while True:
            kv = self._etcd.get(key)
            unchanged = Unchanged(key, 0 if kv is None else kv.mod_revision)
            if busy := self._in_earlier_training(training):
                return busy
            if value == (b"0" if kv is None else kv.value):
                return unchanged
            self._etcd.txn([unchanged], [Put(key, value)])

    def _in_earlier_training(self, training: int) -> str | None:
        """Return the id of a live group that is still in an earlier training, or None.

        A script may run several trainings one after another, and `training` is the index of the one that this
        group is starting. Raise Overtaken if another group is already in a later training.
        """
        for record in self._others():
            if record is not None and record.training > training:
                raise Overtaken(
                    f"{self._replica_id} is starting training run {training + 1} of its script, but "
                    f"{record.replica_id} is already in training run {record.training + 1}",
                    record.user_data,
                )
            if record is not None and record.training < training:
                return record.replica_id
        return None
