"""Inject faults into a job, verify from its logs that nothing was lost, and measure the cost.

`faults/` defines the kinds of faults and injects them. `oracle/` checks the journals that the trainers wrote
in the meantime. Three tools build on these two: `chaos/` (random faults from a seed), `demo/` (two narrated
faults) and `bench/` (benchmarks).

To "strike" means to inject a fault, and the "victim" is the replica group that the fault targets. A "keeper"
is the sidecar agent of a replica group that talks to etcd. To "heal" means to recover live state from a peer.
"""

from ftkit.lab.faults.plan import Fault, plan

__all__ = ["Fault", "plan"]
