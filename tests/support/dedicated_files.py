"""The files that may use the private interfaces of torch and gRPC."""

DEDICATED = {
    "algorithms/torch_inside.py",
    "checkpoint/torch_inside.py",
    "etcd/grpc_inside.py",
    "groups/torch_inside.py",
    "groups/torch_nccl.py",
    "lab/bench/host_syncs.py",
    "lab/port/torch_inside.py",
    "runtime/activity/loading.py",
    "runtime/features/group_calls.py",
    "runtime/loader_workers.py",
    "runtime/state/torch_inside.py",
}
