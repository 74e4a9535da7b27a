"""Number the protocol between replicas. All replicas of a job must have the same number.

Increase `PROTOCOL` whenever a release changes what replicas exchange. The etcd keys of earlier versions must
remain readable, because a job keeps its etcd when it is stopped and upgraded.
"""

PROTOCOL = 7

HOW_TO_UPGRADE = (
    "Install the job's ftkit release on this host. To upgrade the job instead, write a checkpoint, stop all "
    "replicas, and start them all with the new release"
)
