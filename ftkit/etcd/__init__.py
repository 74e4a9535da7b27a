"""Read, write and watch etcd, and run a local etcd server. This package does not import torch.

docs/internals/keys.md lists a job's keys, and `keys.py` names them. `jobs.py` finds and deletes jobs for
`ftkit jobs` and `ftkit delete`.
"""
