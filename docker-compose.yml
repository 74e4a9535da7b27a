# This file starts three etcd servers and three replicas that train a small language model. You can kill any of them:
#
#   docker compose up --build -d           # build the image and start training
#   docker compose logs trainer-0          # add -f to follow the log
#   docker compose kill trainer-2          # simulate a lost machine; the other replicas take over its batches
#   docker compose start trainer-2         # the replica rejoins and receives the weights from its peers
#   docker compose kill etcd-1             # two of three etcd members are enough; no step is lost
#   docker compose run --rm ftkit status   # or: watch, drain trainer-0, doctor
#   docker compose start etcd-1            # the etcd server catches up
#   docker compose stop trainer-1          # SIGTERM: the replica leaves after its step, and no step is lost
#   docker compose up -d --no-recreate --scale trainer=2 trainer   # add two replicas
#   docker compose up -d --no-recreate --scale trainer=0 trainer   # remove them gracefully
#   docker compose down                    # the replicas write a checkpoint and exit
#   docker compose up -d                   # training resumes from that checkpoint
#   docker compose down -v                 # also delete the checkpoints and etcd's data
#
# The dashboard is at http://127.0.0.1:8275. Every FTKIT_ setting in your shell or in .env reaches the containers, except
# FTKIT_REPLICA_ID, which must differ between them. STEPS sets the number of steps, and STEP_TIME the minimum seconds per step.
#
# Keep --no-recreate when you add replicas, because Compose may otherwise replace all containers at once. Docker cannot tell
# exit codes apart, so it restarts a failed trainer at most 20 times in all. `up -d` starts it again.
#
# The file also works with docker-compose on podman 4.3, with three differences:
# * Every `up` recreates the running containers. Use `start` or `up --no-recreate`.
# * After a container has stopped, DNS may fail in the others for half a minute or more. Training continues, but
#   `exec ... ftkit status` can fail. Use `run --rm ftkit status` instead.
# * Without systemd, health checks do not run, so `up` waits forever. Run `podman healthcheck run NAME` for each etcd container.

name: ftkit

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.6.12
  restart: unless-stopped
  stop_grace_period: 10s
  healthcheck:
    # This is a linearizable read, so it succeeds only if the cluster has a leader.
    test: ["CMD", "/usr/local/bin/etcdctl", "--endpoints=http://127.0.0.1:2379", "endpoint", "health"]
    interval: 2s
    timeout: 5s
    retries: 30

# The first container writes a random token into the volume, and `ln` fails in the others, so all read the same one.
x-with-token: &with-token |
  if [ -z "$$FTKIT_TOKEN" ]; then
    new=$$(mktemp /checkpoints/.token.XXXXXX) && head -c 30 /dev/urandom | base64 >"$$new" &&
      ln "$$new" /checkpoints/.token 2>/dev/null
    rm -f "$$new"
    export FTKIT_TOKEN="$$(cat /checkpoints/.token)"
  fi
  exec "$$@"

x-ftkit: &ftkit
  image: ftkit:latest
  # Only the service `dashboard` builds the image. Several builds under one tag would replace each other.
  pull_policy: never
  init: true
  volumes: ["checkpoints:/checkpoints"]
  environment: &settings
    FTKIT_ETCD: ${FTKIT_ETCD:-http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379}
    FTKIT_JOB: ${FTKIT_JOB:-compose}
    # After training has finished, new trainers exit at once. To train again, run `down -v`.
    # To train longer, export FTKIT_RUN_ID=2 and a larger STEPS.
    FTKIT_RUN_ID: ${FTKIT_RUN_ID:-}
    # The replicas authenticate each other with this token. If it is empty, the entrypoint provides one.
    FTKIT_TOKEN: ${FTKIT_TOKEN:-}
    FTKIT_MIN_REPLICAS: ${FTKIT_MIN_REPLICAS:-1}
    # The first step waits up to a minute for all three trainers. Later steps need only FTKIT_MIN_REPLICAS.
    FTKIT_EXPECTED_REPLICAS: ${FTKIT_EXPECTED_REPLICAS:-3}
    # Each step trains on six batches, which the present trainers share. A seventh trainer would wait as a spare.
    FTKIT_PLANNED_WORLD_SIZE: ${FTKIT_PLANNED_WORLD_SIZE:-6}
    # The job resumes from here if all replicas are lost or stopped.
    FTKIT_CHECKPOINT_DIR: ${FTKIT_CHECKPOINT_DIR:-/checkpoints/${FTKIT_JOB:-compose}}
    OMP_NUM_THREADS: "1"
    # FTKIT_BIND is not needed. etcd is not on loopback, so each replica listens on and advertises the address of the
    # interface that reaches etcd, which is the container's address.
    # The remaining settings are passed on as they are. An empty variable counts as not set.
    FTKIT_ETCD_CA_CERT: ${FTKIT_ETCD_CA_CERT:-}
    FTKIT_ETCD_CERT: ${FTKIT_ETCD_CERT:-}
    FTKIT_ETCD_KEY: ${FTKIT_ETCD_KEY:-}
    FTKIT_ETCD_USER: ${FTKIT_ETCD_USER:-}
    FTKIT_GROUP_RANK: ${FTKIT_GROUP_RANK:-}
    FTKIT_GROUP_WORLD_SIZE: ${FTKIT_GROUP_WORLD_SIZE:-}
    FTKIT_MASTER_ADDR: ${FTKIT_MASTER_ADDR:-}
    FTKIT_MASTER_PORT: ${FTKIT_MASTER_PORT:-}
    FTKIT_ALONE: ${FTKIT_ALONE:-}
    FTKIT_MAX_REPLICAS: ${FTKIT_MAX_REPLICAS:-}
    FTKIT_BIND: ${FTKIT_BIND:-}
    FTKIT_ADVERTISE: ${FTKIT_ADVERTISE:-}
    FTKIT_TIMEOUT: ${FTKIT_TIMEOUT:-}
    FTKIT_COLLECTIVE_TIMEOUT: ${FTKIT_COLLECTIVE_TIMEOUT:-}
    FTKIT_RENDEZVOUS_TIMEOUT: ${FTKIT_RENDEZVOUS_TIMEOUT:-}
    FTKIT_HEAL_TIMEOUT: ${FTKIT_HEAL_TIMEOUT:-}
    FTKIT_TRANSPORT: ${FTKIT_TRANSPORT:-}
    FTKIT_SAME_HOST: ${FTKIT_SAME_HOST:-}
    FTKIT_HEAL_RATE_FLOOR: ${FTKIT_HEAL_RATE_FLOOR:-}
    FTKIT_JOIN_TIMEOUT: ${FTKIT_JOIN_TIMEOUT:-}
    FTKIT_GATHER_WINDOW: ${FTKIT_GATHER_WINDOW:-}
    FTKIT_LEASE_TTL: ${FTKIT_LEASE_TTL:-}
    FTKIT_SUSPECT_GRACE: ${FTKIT_SUSPECT_GRACE:-}
    FTKIT_FREEZE_GRACE: ${FTKIT_FREEZE_GRACE:-}
    FTKIT_OUTAGE_GRACE: ${FTKIT_OUTAGE_GRACE:-}
    FTKIT_TAKEOVER_AFTER: ${FTKIT_TAKEOVER_AFTER:-}
    FTKIT_QUORUM_TIMEOUT: ${FTKIT_QUORUM_TIMEOUT:-}
    FTKIT_HANG_GRACE: ${FTKIT_HANG_GRACE:-}
    FTKIT_PROGRESS_TIMEOUT: ${FTKIT_PROGRESS_TIMEOUT:-}
    FTKIT_MAX_RETRIES: ${FTKIT_MAX_RETRIES:-}
    FTKIT_INIT_SYNC: ${FTKIT_INIT_SYNC:-}
    FTKIT_COPY_AHEAD: ${FTKIT_COPY_AHEAD:-}
    FTKIT_REHEARSE: ${FTKIT_REHEARSE:-}
    FTKIT_STREAM_MOMENTS: ${FTKIT_STREAM_MOMENTS:-}
    FTKIT_PLANNED_BATCH: ${FTKIT_PLANNED_BATCH:-}
    FTKIT_DIGEST_EVERY: ${FTKIT_DIGEST_EVERY:-}
    FTKIT_CHECKPOINT_EVERY: ${FTKIT_CHECKPOINT_EVERY:-}
    FTKIT_CHECKPOINT_INTERVAL: ${FTKIT_CHECKPOINT_INTERVAL:-}
    FTKIT_CHECKPOINT_KEEP: ${FTKIT_CHECKPOINT_KEEP:-}
    FTKIT_CHECKPOINT_KEEP_EVERY: ${FTKIT_CHECKPOINT_KEEP_EVERY:-}
    FTKIT_RESUME_FROM: ${FTKIT_RESUME_FROM:-}
    FTKIT_ACCEPT_CHANGES: ${FTKIT_ACCEPT_CHANGES:-}
    FTKIT_SNAPSHOT_DIR: ${FTKIT_SNAPSHOT_DIR:-}
    FTKIT_SNAPSHOT_INTERVAL: ${FTKIT_SNAPSHOT_INTERVAL:-}
    FTKIT_SIGTERM_NOTICE: ${FTKIT_SIGTERM_NOTICE:-}
    FTKIT_REPLICATED_RANKS: ${FTKIT_REPLICATED_RANKS:-}
    FTKIT_DRAIN_STRAGGLERS: ${FTKIT_DRAIN_STRAGGLERS:-}
    FTKIT_CHECK_GRADIENTS: ${FTKIT_CHECK_GRADIENTS:-}
    FTKIT_LOG_FORMAT: ${FTKIT_LOG_FORMAT:-}
    FTKIT_OTEL: ${FTKIT_OTEL:-}
    FTKIT_KEEPER_LOG: ${FTKIT_KEEPER_LOG:-}
    FTKIT_STATS_INTERVAL: ${FTKIT_STATS_INTERVAL:-}
    FTKIT_DEBUG: ${FTKIT_DEBUG:-}

x-trainer: &trainer
  <<: *ftkit
  entrypoint: [sh, -c, *with-token, sh]
  # 2000 steps of at least 0.1 s leave a few minutes in which to inject faults.
  command:
    - python
    - examples/train_lm.py
    - --steps=${STEPS:-2000}
    - --step-time=${STEP_TIME:-0.1}
    - --batch-size=4
    - --hash
  # A trainer that has finished exits with code 0 and must not be restarted, so this is not "always".
  # Docker cannot tell the other codes apart, so a limit ends the restarts of a bug (2) or a bad device (76).
  restart: on-failure:20
  # This gives a replica time to finish its step and leave the job.
  stop_grace_period: 60s
  shm_size: 256mb
  depends_on: &etcd-is-healthy
    etcd-1: {condition: service_healthy}
    etcd-2: {condition: service_healthy}
    etcd-3: {condition: service_healthy}

services:
  etcd-1:
    <<: *etcd
    command:
      - /usr/local/bin/etcd
      - --name=etcd-1
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd-1:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd-1:2380
      - --initial-cluster=etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      - --initial-cluster-token=ftkit
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=1h
    volumes: ["etcd-1:/var/lib/etcd"]

  etcd-2:
    <<: *etcd
    command:
      - /usr/local/bin/etcd
      - --name=etcd-2
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd-2:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd-2:2380
      - --initial-cluster=etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      - --initial-cluster-token=ftkit
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=1h
    volumes: ["etcd-2:/var/lib/etcd"]

  etcd-3:
    <<: *etcd
    command:
      - /usr/local/bin/etcd
      - --name=etcd-3
      - --data-dir=/var/lib/etcd
      - --listen-client-urls=http://0.0.0.0:2379
      - --advertise-client-urls=http://etcd-3:2379
      - --listen-peer-urls=http://0.0.0.0:2380
      - --initial-advertise-peer-urls=http://etcd-3:2380
      - --initial-cluster=etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
      - --initial-cluster-token=ftkit
      - --auto-compaction-mode=periodic
      - --auto-compaction-retention=1h
    volumes: ["etcd-3:/var/lib/etcd"]

  trainer-0:
    <<: *trainer
    environment: {<<: *settings, FTKIT_REPLICA_ID: trainer-0}

  trainer-1:
    <<: *trainer
    environment: {<<: *settings, FTKIT_REPLICA_ID: trainer-1}

  trainer-2:
    <<: *trainer
    environment: {<<: *settings, FTKIT_REPLICA_ID: trainer-2}

  # `--scale trainer=N` adds N replicas, which are named after their containers.
  trainer:
    <<: *trainer
    deploy: {replicas: 0}

  # The dashboard has no password, so it is published only on loopback. For remote access: ssh -L 8275:127.0.0.1:8275 HOST
  dashboard:
    <<: *ftkit
    build: .
    entrypoint: [ftkit]
    command: [dashboard, "--listen=0.0.0.0:8275", --allow-host=dashboard]
    ports: ["127.0.0.1:8275:8275"]
    restart: unless-stopped
    depends_on: *etcd-is-healthy

  # `docker compose --profile monitoring up` adds Prometheus with ftkit's alert rules, at http://127.0.0.1:9090.
  prometheus:
    image: quay.io/prometheus/prometheus:v3.5.0
    profiles: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    restart: unless-stopped
    volumes: ["./examples/deploy/monitoring:/etc/prometheus:ro,z"]

  # `up` does not start this service. Use: docker compose run --rm ftkit <command>
  # It does not depend on the etcd services, because `run` would then restart a killed server and wait for it.
  ftkit:
    <<: *ftkit
    profiles: [tools]
    entrypoint: [sh, -c, *with-token, sh, ftkit]
    command: [status]

volumes:
  checkpoints:
  etcd-1:
  etcd-2:
  etcd-3:
