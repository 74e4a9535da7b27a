"""A replica group is checked against the job's current config."""

from contextlib import closing

import pytest

from ftkit.core.model import Policy, Record
from ftkit.errors import JobMismatch, Overtaken
from ftkit.etcd.client import Etcd, EtcdSettings, Put
from ftkit.etcd.keys import JobKeys, encode
from ftkit.keeper.admission import Admission, Admitted, own_config


def test_a_peer_may_replace_the_config_of_the_last_training_during_the_check(etcd_url, job):
    """Both groups begin their next training, with another model. The peer registers between two reads."""
    keys = JobKeys(job, "a token")

    def admission(etcd, name, model):
        options = {"group_world_size": 1, "digest_every": 1, "token": None}
        config = own_config(Policy(), fingerprint=model, layout=(model,), **options)
        return Admission(etcd, keys, name, config)

    class Interrupted(Etcd):
        def list(self, *arguments, **options):
            admission(plain, "peer", "second").admit()
            plain.put(keys.member_of("peer"), encode(Record(replica_id="peer", incarnation="1")))
            return super().list(*arguments, **options)

    settings = EtcdSettings(endpoints=(etcd_url,))
    with closing(Etcd(settings)) as plain, closing(Interrupted(settings)) as interrupted:
        admission(plain, "peer", "first").admit()
        assert isinstance(admission(interrupted, "own", "second").admit(), Admitted)
        with pytest.raises(JobMismatch, match="the model differs"):
            admission(plain, "own", "third").admit()


@pytest.mark.parametrize("order", [(0, 1), (1, 0), (1, 2), (2, 1)])
def test_groups_of_two_trainings_never_register_together(etcd_url, job, order):
    """A writer restarts while its peer begins the next training. Both find the job empty."""
    keys = JobKeys(job, "a token")
    config = own_config(Policy(), fingerprint="", layout=(), group_world_size=1, digest_every=1, token=None)

    def registers(training, admitted):
        record = Record(replica_id=f"t{training}", incarnation="1", training=training)
        put = Put(keys.member_of(record.replica_id), encode(record))
        return etcd.txn(admitted.conditions, [put]).succeeded

    with closing(Etcd(EtcdSettings(endpoints=(etcd_url,)))) as etcd:
        first, second = (Admission(etcd, keys, f"t{one}", config, training=one) for one in order)
        answers = first.admit(), second.admit()
        assert list(map(registers, order, answers)) == [False, True]
        if order[0] < order[1]:
            with pytest.raises(Overtaken):
                first.admit()
        else:
            assert f"waiting for t{order[1]}" in first.admit()
