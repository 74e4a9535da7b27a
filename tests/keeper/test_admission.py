"""A replica group is checked against the job's current config."""

from contextlib import closing

import pytest

from ftkit.core.model import Policy, Record
from ftkit.errors import JobMismatch
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, encode
from ftkit.keeper.admission import Admission, Admitted, own_config


def test_a_peer_may_replace_the_config_of_the_last_training_during_the_check(etcd_url, job):
    """Both groups begin their next training, with another model. The peer registers between two reads."""
    keys = JobKeys(job, "a token")

    def admission(etcd, name, model):
        options = {"group_world_size": 1, "digest_every": 1, "token": None}
        config = own_config(Policy(), fingerprint=model, layout=(model,), **options)
        return Admission(etcd, keys, name, config)

    class Overtaken(Etcd):
        def list(self, *arguments, **options):
            admission(plain, "peer", "second").admit()
            plain.put(keys.member_of("peer"), encode(Record(replica_id="peer", incarnation="1")))
            return super().list(*arguments, **options)

    settings = EtcdSettings(endpoints=(etcd_url,))
    with closing(Etcd(settings)) as plain, closing(Overtaken(settings)) as overtaken:
        admission(plain, "peer", "first").admit()
        assert isinstance(admission(overtaken, "own", "second").admit(), Admitted)
        with pytest.raises(JobMismatch, match="the model differs"):
            admission(plain, "own", "third").admit()
