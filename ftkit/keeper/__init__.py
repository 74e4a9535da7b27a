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
and so on) are listed in docs/internals/invariants.md.

A trainer cannot renew its lease reliably, because it may hold the GIL for half a minute, fork data loader
workers, or crash. etcd receives only keep-alives, periodic metrics and membership changes, so its load does
not depend on the step rate. The watches, the writes, the lease and the ranks' connections have their own
threads, so slow I/O cannot delay a decision or let the lease expire. If a rank exits unexpectedly, the keeper
writes the proof of death and revokes the lease, and the other members learn of the death within milliseconds.

Before a group writes its first ticket, its keeper asks up to three peers to connect back (`reachability.py`).
The ticket lists the peers with which that failed. If no peer has ever reached the group, the group exits with
a configuration error, unless its exit would lose too much training. Invariant I13 does not apply to an
unreachable group.

The keeper detects hangs (`hangs.py`), because a hung trainer's salvager would join every new quorum, and the
peers would wait for the script each time:

* Salvaging a step does not count as progress.
* If the watchdog stops reporting because another thread holds the GIL, the keeper ignores the last reported
  wait.
* A peer complains by aborting the quorum after a long wait (`abort` with `waited`), or by forming a quorum
  without this group after `join_timeout`. That timer does not start while the peer is only salvaging a step,
  because the peer may still be computing and not waiting.
* The keeper treats a hung group as suspended and removes its keys from etcd, so the peers continue at once.
  The last holder of the newest state stays registered (I16). The group rejoins when all its ranks request a
  quorum.
* Inside a `Manager.section` block, the group is neither excluded nor killed before the section's timeout has
  passed.

The keeper logs the stacks of a hung group's ranks (`stacks.py`). `ftkit stack` requests the same stacks
through `etcd/stacks.py`.
"""
