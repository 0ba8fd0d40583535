# A learner that uses FSDP2 across a node's GPUs, for models that do not fit on one GPU.
#   hf-diloco launch --num-learners 2 --accelerate-config examples/configs/fsdp2.yaml --nproc-per-learner 4 train.py
compute_environment: LOCAL_MACHINE
distributed_type: FSDP
use_cpu: false
num_machines: 1
num_processes: 8
machine_rank: 0
main_process_port: 0 # any free port; a multi-node learner must pass a fixed --main_process_port
mixed_precision: bf16
enable_cpu_affinity: false
fsdp_config:
  fsdp_version: 2
  fsdp_auto_wrap_policy: TRANSFORMER_BASED_WRAP # wraps each decoder layer
  fsdp_reshard_after_forward: true
  # SHARDED_STATE_DICT saves checkpoints faster on preemption, but with it Trainer.save_model() writes no weights.
  fsdp_state_dict_type: FULL_STATE_DICT
  fsdp_activation_checkpointing: false
  fsdp_cpu_ram_efficient_loading: true
  fsdp_offload_params: false
