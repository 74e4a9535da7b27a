"""The keeper: a replica group's sidecar process, and the only process that uses etcd during training.

The keeper does not import torch. An event passes through these files on its way from etcd to the ranks:

    etcd/watch.py  ->  etcd_watcher.py  ->  core_driver.py  ->  core/machine.py    decides
                                            core_driver.py  ->  etcd_writer.py     writes to etcd
                                            keeper.py  ->  rank_connections.py     notifies the ranks

`client.py` is the other end of the connection: it runs in the trainer and starts the keeper. `liveness.py`
detects dead ranks, `stats.py` computes the metrics to publish, and `admission.py` checks that a joining group
matches the job.

An incarnation is one run of a replica group between restarts. A ticket is a request to join the next quorum.
A proof of death is the `departed/` key that confirms that an incarnation has exited. The invariants (I3, I8
and so on) are listed in ARCHITECTURE.md.
"""
