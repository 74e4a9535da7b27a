#!/bin/bash
# Eight replicas of one node each. Submit with: sbatch slurm.sbatch train.py [arguments]
# The job has 64 ranks, so let train.py set planned_world_size to 64 or a multiple of it (docs/planned-batch.md).
#SBATCH --array=0-7
#SBATCH --nodes=1 --ntasks-per-node=1 --gpus-per-node=8 --cpus-per-task=64 --mem=400G
#SBATCH --time=24:00:00 --signal=TERM@120 --requeue --open-mode=append

export FTKIT_ETCD=http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
export FTKIT_JOB=llm-7  # Submit again with the same name to resume from the newest checkpoint.
export FTKIT_CHECKPOINT_DIR=$PWD/checkpoints/$FTKIT_JOB  # All nodes must share this folder.

# All nodes need the same secret. Unless you export one, the first task writes it to a file that only you can read.
if [[ -z $FTKIT_TOKEN ]]; then
    file=$PWD/checkpoints/.token-$UID
    mkdir -p "$PWD/checkpoints" && new=$(mktemp "$file.XXXXXX") && head -c 30 /dev/urandom | base64 >"$new" &&
        ln "$new" "$file" 2>/dev/null  # This fails if another task was faster.
    rm -f "$new"
    export FTKIT_TOKEN=$(cat "$file")
fi

trap : USR1 USR2  # `scancel --full` signals this script too, which must live to requeue the task.

# Some versions of srun do not inherit --cpus-per-task.
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" ftkit run --nproc-per-node "$SLURM_GPUS_ON_NODE" -- "$@"
code=$?

# Codes 0, 2 and 76 (a bad device) are final. A task that has left (75) always returns; one that crashed, up to a limit.
if ((code == 75 || (code != 0 && code != 2 && code != 76 && ${SLURM_RESTART_COUNT:-0} < 100))); then
    # Do not use SLURM_JOB_ID: in the last task it is the id of the array, and would requeue all tasks.
    for _ in 1 2 3; do
        scontrol requeue "${SLURM_ARRAY_JOB_ID}_${SLURM_ARRAY_TASK_ID}" && break
        until sinfo >/dev/null; do sleep 10; done  # The controller may be down.
    done
fi
exit $code
