#!/bin/bash
# One replica on eight nodes, and one spare host. Submit with: sbatch slurm-one-group.sbatch train.py [arguments]
#SBATCH --nodes=9 --ntasks-per-node=1 --gpus-per-node=8 --cpus-per-task=64 --mem=400G --no-kill
#SBATCH --time=24:00:00 --signal=TERM@120 --requeue --open-mode=append

export FTKIT_ETCD=http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
export FTKIT_JOB=llm-7  # Submit again with the same name to resume from the newest checkpoint.
export FTKIT_RUN_ID=slurm-$SLURM_JOB_ID  # A job that is requeued after its end then exits at once.
export FTKIT_CHECKPOINT_DIR=$PWD/checkpoints/$FTKIT_JOB  # All nodes must share this folder.
export FTKIT_SNAPSHOT_DIR=/dev/shm/ftkit-$SLURM_JOB_ID  # four times the node's state, within --mem
export FTKIT_PROGRESS_TIMEOUT=10m  # longer than any pause between two steps
export FTKIT_QUORUM_TIMEOUT=10m  # If no spare is left, the job is requeued after this long.

# All nodes need the same secret. Unless you export one, the first task writes it to a file that only you can read.
if [[ -z $FTKIT_TOKEN ]]; then
    file=$PWD/checkpoints/.token-$UID
    mkdir -p "$PWD/checkpoints" && new=$(mktemp "$file.XXXXXX") && head -c 30 /dev/urandom | base64 >"$new" &&
        ln "$new" "$file" 2>/dev/null  # This fails if another task was faster.
    rm -f "$new"
    export FTKIT_TOKEN=$(cat "$file")
fi

trap : USR1 USR2  # `scancel --full` signals this script too, which must live to requeue the task.

# A cancelled or preempted job cannot clean up, so remove the snapshots of your jobs that have ended.
# A private /dev/shm for each job (Slurm's job_container/tmpfs) is better, because it frees them at once.
if queued=$(squeue --me --all --noheader --format=%A); then
    srun --no-kill find /dev/shm -maxdepth 1 -uid "$UID" -regextype egrep -regex '.*/ftkit-[0-9]+' \
        ! -regex ".*/ftkit-(${queued//$'\n'/|})" -exec rm -rf {} +
fi

# The three options after --cpus-per-task keep the other tasks alive when one exits or loses its node.
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --no-kill --kill-on-bad-exit=0 --wait=0 \
    ftkit run --nnodes $((SLURM_JOB_NUM_NODES - 1)) --nproc-per-node "$SLURM_GPUS_ON_NODE" \
    --standby --health-check nvidia-smi -- "$@"
code=$?

# After a crash, the snapshots would stay in memory. Slurm's variables still count the nodes that were lost.
left=$(squeue --noheader --format=%D --jobs="$SLURM_JOB_ID")
SLURM_JOB_NUM_NODES=$left srun --nodes="$left" --ntasks="$left" rm -rf "$FTKIT_SNAPSHOT_DIR"

# srun returns the highest code of its tasks, which may come from a node that was replaced long ago.
if ((code == 76)) && grep -q '^srun: .* exit code 2$' /dev/stderr; then
    code=2  # The failure has followed the replica to another host, so a new allocation would not help.
fi
if ((code == 75 || (code != 0 && code != 2 && ${SLURM_RESTART_COUNT:-0} < 100))); then
    for _ in 1 2 3; do
        scontrol requeue "$SLURM_JOB_ID" && break
        until sinfo >/dev/null; do sleep 10; done  # The controller may be down.
    done
fi
exit $code
