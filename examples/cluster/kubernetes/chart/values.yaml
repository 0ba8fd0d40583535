# Required. An image with hf-diloco and your script, such as one that is built on the Dockerfile.
image: ""
imagePullSecrets: []
# A Secret with the files from `hf-diloco token create`. A release without a syncer needs only `token`.
credentialsSecret: diloco-credentials
# The training script and its arguments. It needs no edit. /out is the learner's own volume.
script: [examples/quickstart.py, --output_dir=/out/model]

# These apply to all pods, and have the format of a pod's fields.
# With HF_DILOCO_PROXY, list this release's Services, such as run-syncer, in NO_PROXY.
env: [] # such as HF_TOKEN or the mirror's credentials
envFrom: []
volumes: [] # such as datasets or a shared Hub cache
volumeMounts: []
serviceAccountName: ""
userId: 1000 # also the group that owns the volumes

syncer:
  # HOST:PORT of a syncer elsewhere. If set, this release only adds learners to that run.
  address: ""
  port: 29600
  # Options of `hf-diloco syncer`, such as [--eval-every=500].
  args: []
  # A URL such as s3://bucket/run, from which the run is restored if its volume is lost.
  mirror: ""
  # Processes that the syncer is split into. Each has its own Job, Service and volume.
  shards: 1
  # The public HOST:PORT of each shard, starting with shard 0. Needed for learners in other clusters if shards > 1.
  advertise: []
  service: {type: ClusterIP, annotations: {}} # LoadBalancer admits learners from other clusters
  # `hf-diloco plan` estimates the sizes. With an empty size, the run has only the pod's disk and needs a mirror.
  storage: {size: 200Gi, className: ""}
  resources:
    requests: {cpu: "8", memory: 64Gi}
  shutdownSeconds: 300 # time to write a checkpoint and the model, and to upload the checkpoint to a mirror
  jobLabels: {}
  nodeSelector: {}
  tolerations: []

learners:
  count: 2
  # The id of the first learner. Default: 0. Required with syncer.address, because ids are unique in a run.
  firstId: null
  gpus: 1 # per learner, with one process on each. A pod that finds fewer fails. Use 0 to train on CPUs.
  gpuResource: nvidia.com/gpu
  # Options of `hf-diloco join`, such as [--accelerate-config=examples/configs/fsdp2.yaml].
  args: []
  # Time from SIGTERM to SIGKILL. GKE gives spot pods 15 s by default. The learner sends and saves in this time.
  noticeSeconds: 15
  # A learner's Job fails if no syncer answers for this long, as after the end of the run.
  joinTimeoutSeconds: 1800
  # With a size, /out is persistent, and a replacement can resume the inner optimizer from its checkpoint.
  storage: {size: "", className: ""}
  resources:
    requests: {cpu: "8", memory: 32Gi}
  jobLabels: {} # such as kueue.x-k8s.io/queue-name
  nodeSelector: {} # such as cloud.google.com/gke-spot: "true"
  tolerations: []
