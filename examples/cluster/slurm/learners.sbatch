#!/bin/bash
# Runs the learners as an array of preemptible jobs. Pass the training script and its arguments:
#   RUN_DIR=$HOME/runs/a sbatch --partition=preemptible examples/cluster/slurm/learners.sbatch train.py --lr 1e-4
#SBATCH --job-name=diloco-learner
#SBATCH --array=0-3
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --time=24:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=%x-%a.log
# Send SIGTERM to the learner, but not to this script, 2 minutes before the time limit.
#SBATCH --signal=TERM@120
set -euo pipefail

: "${RUN_DIR:?set it to the run directory, on a file system that all nodes share}"
[ $# -gt 0 ] || set -- examples/pretrain_clm.py --output_dir "$RUN_DIR.out" \
    --per_device_train_batch_size 1 --gradient_accumulation_steps 4
if [ -e "$RUN_DIR.ended" ]; then
    echo "The run in $RUN_DIR has already finished."
    exit 0
fi
until [ -s "$RUN_DIR.address" ] && [ -s "$RUN_DIR/token" ]; do
    echo "Waiting for the syncer to start in $RUN_DIR."
    sleep 10
done
HF_DILOCO_SYNCER=$(cat "$RUN_DIR.address")
export HF_DILOCO_SYNCER HF_DILOCO_LEARNER_ID=$SLURM_ARRAY_TASK_ID HF_DILOCO_TOKEN_FILE=$RUN_DIR/token
export HF_DILOCO_DRAIN_SECONDS=30 # leaves 70 s of the grace period for the checkpoint
export HF_DILOCO_JOIN_TIMEOUT_SECONDS=600 # the syncer may have been requeued

# Runs once on each node of the learner, because SLURM_NODEID differs between them.
run_node() {
    local config=${ACCELERATE_CONFIG:-examples/configs/multi_gpu.yaml}
    local num_processes=$((SLURM_JOB_NUM_NODES * SLURM_GPUS_ON_NODE))
    local port=$((20000 + SLURM_JOB_ID % 9000)) # the same on all nodes, and different for jobs that share a node
    exec hf-diloco guard --shutdown-seconds 100 --stopped-exit-code 75 \
        accelerate launch --config_file "$config" --num_processes "$num_processes" \
        --num_machines "$SLURM_JOB_NUM_NODES" --machine_rank "$SLURM_NODEID" --rdzv_backend static \
        --main_process_ip "$MAIN_NODE" --main_process_port "$port" "$@"
}
MAIN_NODE=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed -n 1p)
export MAIN_NODE
export -f run_node

code=0
# Without --kill-on-bad-exit=0, the first node to exit with 75 could end the others while they save.
srun --cpus-per-task="$SLURM_CPUS_PER_TASK" --kill-on-bad-exit=0 bash -c 'run_node "$@"' bash "$@" || code=$?
echo "Learner $HF_DILOCO_LEARNER_ID exited with code $code"
# Always requeue after a requested stop (75). After a failure, requeue unless the job has restarted 20 times.
# Exit code 78 marks an error that a restart cannot fix.
if [ "$code" -eq 75 ] || { [ "$code" -ne 0 ] && [ "$code" -ne 78 ] && [ "${SLURM_RESTART_COUNT:-0}" -lt 20 ]; }; then
    scontrol requeue "${SLURM_ARRAY_JOB_ID}_${SLURM_ARRAY_TASK_ID}"
fi
exit "$code"
