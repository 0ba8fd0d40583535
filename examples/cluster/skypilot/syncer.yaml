# The syncer: an on-demand CPU instance with one open port.
#   sky launch -d -c diloco-syncer --secret HF_DILOCO_SYNCER_SECRET examples/cluster/skypilot/syncer.yaml
name: diloco-syncer

workdir: . # the code of this repository

resources:
  cpus: 8+
  memory: 64+
  disk_size: 256 # GB, for checkpoints and the journal
  use_spot: false
  ports: 29600

envs:
  MIRROR: "" # such as s3://bucket/run, from which a new instance restores the run

secrets:
  HF_DILOCO_SYNCER_SECRET: null

setup: |
  uv venv --allow-existing ~/venv  # with the Python that .python-version names
  uv pip install --python ~/venv -c constraints.txt . s3fs

run: |
  export PATH=~/venv/bin:$PATH
  trap 'exit 1' INT TERM  # a cancelled job is not restarted
  for attempt in $(seq 20); do
    code=0
    hf-diloco syncer --listen 0.0.0.0:29600 --run-dir ~/runs/a --expected-learners 4 --mirror "$MIRROR" || code=$?
    if [ "$code" -eq 0 ] || [ "$code" -eq 2 ]; then break; fi  # finished, or a wrong setting
    sleep 10
  done
  exit "$code"
