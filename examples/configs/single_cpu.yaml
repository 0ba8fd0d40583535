# A learner with one process on the CPU.
#   hf-diloco syncer --listen 0.0.0.0:29600 --run-dir runs/a
#   export HF_DILOCO_SYNCER=HOST:29600 HF_DILOCO_TOKEN_FILE=token
#   accelerate launch --config_file examples/configs/single_cpu.yaml examples/pretrain_clm.py
compute_environment: LOCAL_MACHINE
distributed_type: "NO"
use_cpu: true
num_machines: 1
num_processes: 1
machine_rank: 0
mixed_precision: "no"
