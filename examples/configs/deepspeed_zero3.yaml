# A learner that uses DeepSpeed ZeRO-3 across a node's GPUs. Requires `pip install deepspeed`.
#   hf-diloco launch --num-learners 2 --accelerate-config examples/configs/deepspeed_zero3.yaml --nproc-per-learner 4 train.py
compute_environment: LOCAL_MACHINE
distributed_type: DEEPSPEED
use_cpu: false
num_machines: 1
num_processes: 8
machine_rank: 0
main_process_port: 0 # any free port; a multi-node learner must pass a fixed --main_process_port
mixed_precision: bf16
enable_cpu_affinity: false
deepspeed_config:
  zero_stage: 3
  zero3_init_flag: false # set to true if the model does not fit in one process's memory
  zero3_save_16bit_model: true
  offload_optimizer_device: none
  offload_param_device: none
  gradient_accumulation_steps: auto
  gradient_clipping: auto
