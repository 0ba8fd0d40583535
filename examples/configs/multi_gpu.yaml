# A learner that uses DDP across a node's GPUs.
#   hf-diloco syncer --listen 0.0.0.0:29600 --run-dir runs/a
#   export HF_DILOCO_SYNCER=HOST:29600 HF_DILOCO_TOKEN_FILE=token
#   accelerate launch --config_file examples/configs/multi_gpu.yaml examples/pretrain_clm.py
compute_environment: LOCAL_MACHINE
distributed_type: MULTI_GPU
use_cpu: false
num_machines: 1
num_processes: 8
machine_rank: 0
gpu_ids: all
main_process_port: 0 # any free port; a multi-node learner must pass a fixed --main_process_port
mixed_precision: bf16
enable_cpu_affinity: false
