"""Write checkpoints of the replicated state while training runs, and resume from them.

`core/checkpoints.py` decides when to save and which members may commit, and `ftkit.checkpoint` reads and
writes the files. A periodic checkpoint has four stages:

1. Each rank adds three numbers to the vote (`checkpointer.py`). They say whether the rank wants a checkpoint,
   is still writing one, or has failed to write one. All members therefore begin before the same step.
2. Each member copies its share to host memory during the forward and backward passes (`staging.py`).
3. A background thread writes the share and then its receipt.
4. The first writer waits for all receipts, and writes the manifest (`attempt.py`).

Right before the first writer commits or deletes a checkpoint, it asks its keeper whether its group is still a
member (`membership.py`). It also checks that no later start of the job has taken over the directory
(`claim.py`).

A replica that exits does not know whether its peers are exiting too. It writes its share, and waits briefly
for the other shares. If a share is missing, the exiting replicas try, one after another, to write the whole
state. They stop when one of them succeeds, or when a new quorum excludes them (`saver.py`). If fewer than
`min_replicas` members remain, they first form a smaller quorum, which only writes a checkpoint and commits no
step.

A resume fits the state to the script's edits (`edits.py`), loads it as a heal would, and then requests
another quorum (`resume.py`). The id of that quorum comes from the clock, so that it is higher than the ids
from before the checkpoint (invariant I9). Members that have trained can be out of date too, for example after
a suspension. If another quorum could have trained in the meantime, they check whether the newest checkpoint
is ahead of their own state.
"""
