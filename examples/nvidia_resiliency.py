"""Send heartbeats and sections to the launcher of NVIDIA's resiliency extension.

Start a separate launcher for each replica, because `ft_launcher` restarts all its ranks when one fails:

    export FTKIT_ETCD=http://10.0.0.1:2379 FTKIT_JOB=llm-7 FTKIT_REPLICA_ID=trainer-$SLURM_PROCID
    export FTKIT_TOKEN=$(cat ~/ftkit-token)
    export FTKIT_EXPECTED_REPLICAS=$SLURM_NTASKS
    ft_launcher --standalone --nproc-per-node 1 --max-restarts 10 --ft-rank-section-timeouts forward:60 \\
        nvidia_resiliency.py

Healthy replicas wait for a hung one in the backward pass and in `step()`. A section that contains either
needs a longer timeout than ftkit's `timeout`, or `ft_launcher` kills the healthy replicas too.

A replica sends no heartbeats while it waits for `min_replicas`. Keep `--ft-rank-heartbeat-timeout` and
`--ft-rank-out-of-section-timeout` above the time that failed replicas need to restart.

`ft_launcher` also restarts a process after exit code 2, although that cannot help. Do not use the
`inprocess.Wrapper` of the releases before 0.7.1, which restarts all ranks when one fails.
"""

import torch
from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

import ftkit

monitor = RankMonitorClient()
monitor.init_workload_monitoring()
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(2560, 32), 16, shuffle=True)
model = torch.nn.Linear(32, 2)
optimizer = torch.optim.AdamW(model.parameters())

with ftkit.Manager(planned_world_size=8) as manager:
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
    manager.on_commit(monitor.send_heartbeat)
    for _ in manager.epochs(50):
        for batch in loader:  # waits if fewer than min_replicas are available
            optimizer.zero_grad()
            for part in ftkit.parts(batch):
                monitor.start_section("forward")
                loss = model(part).square().mean()
                monitor.end_section("forward")
                loss.backward()  # The last part waits for the other replicas' gradients.
            optimizer.step()
monitor.shutdown_workload_monitoring()
