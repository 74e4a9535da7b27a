"""Inject faults into a job, and verify from its logs that nothing was lost.

`faults/` defines the kinds of faults and injects them. `oracle/` checks the journals that the trainers wrote
in the meantime. Two tools build on them: `chaos/` (random faults from a seed) and `demo/` (two narrated
faults).

To "strike" means to inject a fault, and the "victim" is the replica group that the fault targets. A "keeper"
is the sidecar agent of a replica group that talks to etcd. To "heal" means to recover live state from a peer.
"""

from ftkit.lab.faults.plan import Fault, plan

__all__ = ["Fault", "plan"]
