"""Make the protocol's decisions without side effects: quorums, heal plans, votes and the state machines.

This package has no clock, I/O or threads. The keeper's state machine takes an event and returns effects,
which describe the desired state of the outside world. An effect, such as a write to etcd, is retried until
its result is observed. A lost write therefore causes a delay but no deadlock. Callers run a state machine
under a lock or on a single thread, and carry out its effects elsewhere, so that I/O never blocks a decision.

Forming a quorum:

* The first three live members may propose a quorum. For a join or a graceful exit, only the member that joins
  or leaves writes a ticket (`planned_change.py`). After a failure, every survivor writes one (`quorum.py`).
* `decide` returns the next quorum or a reason to wait, which `ftkit status` prints.
* A proposal is one etcd transaction, which fails if the key `epoch` has changed since the proposer read it.
  The transaction also checks the key `finished`, so a proposer cannot overlook that the job has just
  finished.
* A ticket lists the hosts that its member could not reach. All members of a quorum must be able to reach each
  other, and the proposer excludes as few members as possible to achieve that.
* A rank enters a quorum in `Rank._enter`, which is called after a vote or from `Rank.offer`.

Choosing the state:

* The members with the highest version are the sources (`heal_plan.py`). At the start of a job, all replicas
  have the same version but different weights, so they all copy the state of the quorum's first member.
* States with the same version can still differ, for example after a bit flip (`drift.py`). The members also
  compare digests before a joiner heals from several sources, so that a diverged source cannot pass on its
  state. The digest of a group with several ranks covers all of its ranks.
"""
