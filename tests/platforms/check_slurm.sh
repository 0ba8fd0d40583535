#!/bin/bash
# Runs examples/cluster/slurm on a real Slurm with three nodes: `make test-extra SUITE=slurm`.
# Requires root and: apt-get install --no-install-recommends slurmd slurmctld slurm-client munge iproute2
# The cluster has its own network, mount and PID namespaces: it has no outside route and ends with this script.
set -euo pipefail

if [ "${1:-}" != --in-namespace ]; then
    for program in slurmd slurmctld sbatch munged ip hf-diloco; do
        command -v $program > /dev/null || { echo "$program is not installed. See the top of $0." >&2; exit 2; }
    done
    exec env -i PATH="$PATH" HOME="$HOME" \
        unshare --net --mount --uts --pid --fork --kill-child --mount-proc bash "$0" --in-namespace
fi

root=$(realpath "$(dirname "$0")/../..")
work=$(mktemp -d -t hf-diloco-slurm-XXXXXX)
cd "$work"
echo "Logs are in $work"
export SLURM_CONF=$work/slurm.conf RUN_DIR=$work/run OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1

wait_for() { # DESCRIPTION COMMAND...
    local deadline=$((SECONDS + 600))
    until "${@:2}" &> /dev/null; do
        if [ $SECONDS -gt $deadline ] || grep -siP 'exited with (exit )?code (?!(0|75)$)' diloco-learner-*.log; then
            tail -n 30 ./*.log
            echo "FAILED: $1" >&2
            exit 1
        fi
        sleep 1
    done
    echo "ok: $1"
}
logged() { [ "$(grep -o "$3" "diloco-learner-$1.log" | wc -l)" -ge "$2" ]; } # LEARNER COUNT TEXT
nodes_are_idle() { [ "$(sinfo -h -p normal -t idle -o %D)" = 3 ]; }
queue_is_empty() { local jobs && jobs=$(squeue -h) && [ -z "$jobs" ]; }

start_cluster() {
    mount -t tmpfs -o mode=755 tmpfs /run
    hostname controller
    printf '127.0.0.1 localhost\n10.77.0.10 controller\n' > hosts
    for n in 1 2 3; do echo "10.77.0.$n node$n" >> hosts; done
    mount --bind hosts /etc/hosts
    ip link set lo up
    ip link add switch up type bridge
    ip address add 10.77.0.10/24 dev switch

    mkdir /run/munge state
    mungekey --create --keyfile /run/munge/key
    munged --key-file /run/munge/key --seed-file /run/munge/seed --log-file /run/munge/log
    cat > slurm.conf << EOF
ClusterName=test
SlurmctldHost=controller
AuthInfo=cred_expire=10
StateSaveLocation=$work/state
SlurmdSpoolDir=$work/spool-%n
SlurmdPidFile=/run/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SchedulerParameters=sched_interval=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
MailProg=/bin/true
GresTypes=gpu
NodeName=node[1-3] NodeAddr=10.77.0.[1-3] CPUs=128 RealMemory=256000 Gres=gpu:2
PartitionName=normal Nodes=ALL Default=YES PriorityTier=2 PreemptMode=OFF
PartitionName=preemptible Nodes=ALL PriorityTier=1 GraceTime=100
EOF
    printf 'Name=gpu File=/dev/%s\n' zero full > gres.conf # stand-ins; the ranks train on the CPU
    slurmctld -D &> slurmctld.log &
    for n in 1 2 3; do
        ip netns add node$n
        ip link add port$n up master switch type veth peer name eth0 netns node$n
        ip -n node$n address add 10.77.0.$n/24 dev eth0
        ip -n node$n link set eth0 up
        ip -n node$n link set lo up
        sed "s/.* node$n/127.0.1.1 node$n/" hosts > hosts-$n # as on Debian, a node's own name resolves to loopback
        nsenter --net=/run/netns/node$n unshare --uts --mount \
            sh -ec "hostname node$n; mount --bind hosts-$n /etc/hosts; exec slurmd -D" &> slurmd-$n.log &
    done
    wait_for "three nodes are up" nodes_are_idle
}

submit_learner() {
    sbatch --parsable --partition=preemptible "$@" examples/cluster/slurm/learners.sbatch train.py --max-steps 400
}

start_cluster
ln -s "$root/examples" examples
cp "$root/tests/platforms/train_counting.py" train.py
touch slow-steps
sbatch --quiet --nodelist=node3 examples/cluster/slurm/syncer.sbatch --expected-learners 1
job=$(submit_learner --array=0 --nodes=2 --gpus-per-node=1 --exclude=node3)
wait_for "a learner trains across two nodes" logged 0 1 "rank 1 of 2 is training on node2"

touch slow-exit
scancel --signal=TERM "$job"
wait_for "after SIGTERM it exits with 75" logged 0 1 "exited with code 75"
wait_for "its ranks had more than 30 s to exit" logged 0 2 "completed a slow exit"
rm slow-exit
wait_for "it is requeued and trains again" logged 0 2 "rank 1 of 2 is training"

urgent=$(sbatch --parsable --nodelist=node1 --exclusive --wrap "sleep infinity")
wait_for "after preemption it exits with 75" logged 0 2 "exited with code 75"
rm slow-steps
submit_learner --array=1 --gpus-per-node=2 --nodelist=node2 > /dev/null
wait_for "a single-node learner joins" logged 1 1 "rank 1 of 2 is training on node2"
wait_for "it finishes the run" logged 1 1 "exited with code 0"
wait_for "the syncer exits with 0" test -e "$RUN_DIR.ended"
scancel "$urgent"
wait_for "the preempted learner finds the run finished" logged 0 1 "already finished"
wait_for "no job is left" queue_is_empty
python train.py --verify "$RUN_DIR/model"
