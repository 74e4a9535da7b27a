"""The files that may use the private interfaces of torch, gRPC and s3fs."""

DEDICATED = {
    "algorithms/torch_inside.py",
    "checkpoint/s3fs_inside.py",
    "checkpoint/torch_inside.py",
    "etcd/grpc_inside.py",
    "groups/torch_inside.py",
    "groups/torch_nccl.py",
    "portcheck/torch_inside.py",
    "runtime/activity/loading.py",
    "runtime/checks/group_calls.py",
    "process/loader_workers.py",
    "runtime/state/torch_inside.py",
}
