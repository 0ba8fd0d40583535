# A learner with one process on one GPU. Use the same mixed precision on all learners.
#   hf-diloco launch --num-learners 4 --accelerate-config examples/configs/single_gpu.yaml examples/pretrain_clm.py \
#       --per_device_train_batch_size 1 --gradient_accumulation_steps 4
compute_environment: LOCAL_MACHINE
distributed_type: "NO"
use_cpu: false
num_machines: 1
num_processes: 1
machine_rank: 0
mixed_precision: bf16
