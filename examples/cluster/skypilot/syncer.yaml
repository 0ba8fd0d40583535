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

secrets:
  HF_DILOCO_SYNCER_SECRET: null

setup: |
  pip install .

run: |
  exec hf-diloco syncer --listen 0.0.0.0:29600 --run-dir ~/runs/a --expected-learners 4
