# NEVER DEPLOYED: this recipe was only checked against the schemas of SkyPilot 0.14.1.
# Two replicas of one spot machine each. For more, copy a task, and raise FTKIT_EXPECTED_REPLICAS in all tasks.
# The job has 16 ranks, so let train.py set planned_world_size to 16 or a multiple of it (docs/planned-batch.md).
# The machines must reach each other by their private addresses, and an etcd on on-demand machines (ftkit-etcd.service).
#     FTKIT_TOKEN="$(openssl rand -hex 32)" sky jobs launch --secret FTKIT_TOKEN skypilot.yaml
name: llm-7
execution: parallel  # A Job Group recovers each task separately, whereas `num_nodes` would restart all machines.
inter_connection: false  # The replicas find each other through etcd, and need no host names.
---
name: trainer-0
workdir: .  # your code, with train.py and a requirements.txt that lists ftkit[s3]
resources:
  infra: aws/us-east-1
  accelerators: H100:8
  use_spot: true
  # With code 75, the replica has left on request. `ftkit run` restarts it after a crash, and fails if that does not help.
  job_recovery: {recover_on_exit_codes: [75], max_restarts_on_errors: 3}
envs:
  FTKIT_REPLICA_INDEX: "0"
  FTKIT_EXPECTED_REPLICAS: "2"
  FTKIT_JOB: llm-7
  FTKIT_ETCD: http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
  FTKIT_CHECKPOINT_DIR: s3://my-bucket/llm-7
secrets: {FTKIT_TOKEN: null}
setup: pip install -r requirements.txt
run: |
  export FTKIT_RUN_ID="sky-$SKYPILOT_MANAGED_JOB_ID"  # the same in all tasks, also after a recovery
  ftkit run --nproc-per-node 8 --max-restarts 10 --notices aws -- train.py
---
name: trainer-1
workdir: .
resources:
  infra: aws/us-east-1
  accelerators: H100:8
  use_spot: true
  job_recovery: {recover_on_exit_codes: [75], max_restarts_on_errors: 3}
envs:
  FTKIT_REPLICA_INDEX: "1"
  FTKIT_EXPECTED_REPLICAS: "2"
  FTKIT_JOB: llm-7
  FTKIT_ETCD: http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
  FTKIT_CHECKPOINT_DIR: s3://my-bucket/llm-7
secrets: {FTKIT_TOKEN: null}
setup: pip install -r requirements.txt
run: |
  export FTKIT_RUN_ID="sky-$SKYPILOT_MANAGED_JOB_ID"
  ftkit run --nproc-per-node 8 --max-restarts 10 --notices aws -- train.py
