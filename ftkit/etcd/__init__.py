"""Read, write and watch etcd, and run a local etcd server. This package does not import torch.

docs/internals/keys.md lists a job's keys, and `keys.py` names them. `jobs.py` finds and deletes jobs for
`ftkit jobs` and `ftkit delete`.

`from ftkit.etcd import etcd3` gives a program the package `etcd3`, whose own import fails with protobuf 4 and
newer.
"""

import importlib
from types import ModuleType

etcd3: ModuleType


def __getattr__(name: str) -> ModuleType:
    if name != "etcd3":
        raise AttributeError(f"module 'ftkit.etcd' has no attribute {name!r}")
    module: ModuleType = importlib.import_module("ftkit.etcd.compat").load_etcd3()
    return module
