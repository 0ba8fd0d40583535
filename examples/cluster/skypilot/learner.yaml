# One learner on a spot instance with 8 GPUs. SkyPilot restarts it elsewhere after a preemption.
#   sky jobs launch -n learner-0 --env HF_DILOCO_LEARNER_ID=0 --env HF_DILOCO_SYNCER=... --secret HF_DILOCO_TOKEN learner.yaml
name: diloco-learner

workdir: . # the code of this repository

resources:
  accelerators: {H100:8, H200:8, A100-80GB:8} # learners can use different GPUs
  use_spot: true
  job_recovery:
    # Only after a graceful stop. `join` restarts a failed script itself, and max_restarts_on_errors would also rent
    # GPUs again for a learner that was evicted or whose run has ended.
    recover_on_exit_codes: [75]

envs:
  HF_DILOCO_SYNCER: null # host:port
  HF_DILOCO_LEARNER_ID: null # unique in the run
  HF_DILOCO_JOIN_TIMEOUT_SECONDS: 600 # the syncer may still be installing

secrets:
  HF_DILOCO_TOKEN: null

setup: |
  uv venv --allow-existing ~/venv  # with the Python that .python-version names
  uv pip install --python ~/venv -c constraints.txt .  # so that a replacement gets the same versions

run: |
  export PATH=~/venv/bin:$PATH
  exec hf-diloco join "$HF_DILOCO_SYNCER" --gpus-per-learner 8 --stopped-exit-code 75 \
    examples/pretrain_clm.py --output_dir out --per_device_train_batch_size 1 --gradient_accumulation_steps 4
