# Three etcd members and three replica groups that train a small language model. Any of them may be killed:
#
#   docker compose up --build
#   docker compose kill trainer-2              # a machine is lost; the others go on
#   docker compose up -d trainer-2             # it comes back and receives the live weights from both others
#   docker compose stop trainer-1              # SIGTERM: it leaves at a step boundary, no step is lost
#   docker compose kill etcd-1                 # two of three etcd members are enough; no step is lost
#   docker compose up -d etcd-1                # and it catches up
#   docker compose up -d --scale trainer=2     # two more replica groups join; --scale trainer=0: they leave in order
#   docker compose run --rm ftkit status       # or: watch, drain trainer-0, doctor
#
# http://127.0.0.1:8275 shows all of it live.

name: ftkit

x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.6.5
  restart: unless-stopped
  stop_grace_period: 10s
  healthcheck:
    # A linearizable read: healthy means that there is a leader.
    test: ["CMD", "/usr/local/bin/etcdctl", "--endpoints=http://127.0.0.1:2379", "endpoint", "health"]
    interval: 2s
    timeout: 5s
    retries: 30

x-ftkit: &ftkit
  image: ftkit:latest
  build: .
  init: true
  environment: &settings
    FTKIT_ETCD: http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
    FTKIT_JOB: ${FTKIT_JOB:-compose}
    # When training has finished, `up` ends at once: to train anew, export FTKIT_RUN_ID=2, or take down -v first.
    FTKIT_RUN_ID: ${FTKIT_RUN_ID:-}
    # Members prove to each other that they belong to the job. Left empty, the first of them makes a token and
    # keeps it in etcd, where whoever can read etcd can read it. To choose one: export FTKIT_TOKEN=$(openssl rand -hex 16)
    FTKIT_TOKEN: ${FTKIT_TOKEN:-}
    FTKIT_MIN_REPLICAS: "1"
    # The first step waits up to a minute for all three trainers. Later steps need only FTKIT_MIN_REPLICAS.
    FTKIT_EXPECTED_REPLICAS: "3"
    OMP_NUM_THREADS: "1"
    # FTKIT_BIND is left out: since etcd is not on loopback, a member listens on, and advertises, the address of the
    # interface that leads to etcd, which is the container's own.

x-trainer: &trainer
  <<: *ftkit
  # 2000 steps of at least 0.1 s: some minutes in which to break things.
  command:
    - python
    - scripts/train_lm.py
    - --steps=${STEPS:-2000}
    - --step-time=${STEP_TIME:-0.1}
    - --hash
  # Not "always": a run that is finished exits 0 and stays away.
  restart: on-failure
  # Time to finish the step, tell the others and leave.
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

  # As many more as `--scale trainer=N` says; each takes the name of its container.
  trainer:
    <<: *trainer
    deploy: {replicas: 0}

  # Published to this machine alone, since it asks for no password. From elsewhere: ssh -L 8275:127.0.0.1:8275 HOST
  dashboard:
    <<: *ftkit
    entrypoint: [ftkit]
    command: [dashboard, "--listen=0.0.0.0:8275"]
    ports: ["127.0.0.1:8275:8275"]
    restart: unless-stopped
    depends_on: *etcd-is-healthy

  # Not started by `up`: docker compose run --rm ftkit <command>
  ftkit:
    <<: *ftkit
    profiles: [tools]
    entrypoint: [ftkit]
    command: [status]
    depends_on: *etcd-is-healthy

volumes:
  etcd-1:
  etcd-2:
  etcd-3:
