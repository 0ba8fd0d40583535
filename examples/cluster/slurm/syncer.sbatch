#!/bin/bash
# Runs the syncer on a CPU node. Use a partition without preemption. Arguments are passed on to the syncer:
#   RUN_DIR=$HOME/runs/a sbatch examples/cluster/slurm/syncer.sbatch
#SBATCH --job-name=diloco-syncer
#SBATCH --nodes=1
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=8
#SBATCH --mem=64G
#SBATCH --time=7-00:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x.log
# Send SIGTERM to the syncer, but not to this script, 5 minutes before the time limit, so that it saves a checkpoint.
#SBATCH --signal=TERM@300
set -euo pipefail

: "${RUN_DIR:?set it to the run directory, on a file system that all nodes share}"
port=29600
mkdir -p "$RUN_DIR"
rm -f "$RUN_DIR.ended"
echo "$(hostname -f):$port" > "$RUN_DIR.address" # for the learners

code=0
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" hf-diloco syncer --listen "0.0.0.0:$port" --run-dir "$RUN_DIR" \
    --expected-learners 4 "$@" || code=$?
# Exit code 78 means that the run has finished with an incomplete model.
if [ "$code" -eq 0 ] || [ "$code" -eq 78 ]; then
    touch "$RUN_DIR.ended" # for learners that are still queued
    exit "$code"
fi
# If the run is unfinished, requeue and resume it. Exit code 2 means invalid arguments.
if [ "$code" -ne 2 ] && [ "${SLURM_RESTART_COUNT:-0}" -lt 20 ]; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
