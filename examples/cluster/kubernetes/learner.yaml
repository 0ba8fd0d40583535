# One learner: a preemptible Job on a node with 8 GPUs. Replace NUMBER with the learner id:
#   for number in 0 1 2 3; do sed "s/NUMBER/$number/" learner.yaml | kubectl apply -f -; done
apiVersion: batch/v1
kind: Job
metadata:
  name: diloco-learner-NUMBER
spec:
  backoffLimit: 20 # counts failures, but not preemptions
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
      - action: Ignore
        onExitCodes:
          containerName: learner
          operator: In
          values: [75]
  template:
    metadata:
      labels: {app: diloco-learner}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 70 # longer than --grace-seconds
      # To use spot nodes, select them by your cloud's label:
      #   nodeSelector: {cloud.google.com/gke-spot: "true"}
      containers:
        - name: learner
          image: registry.example/hf-diloco:latest
          workingDir: /app # the code of this repository
          # The guard forwards SIGTERM to the ranks and then exits with code 75.
          command:
            - hf-diloco
            - guard
            - --grace-seconds=60
            - --stopped-exit-code=75
            - accelerate
            - launch
            - --config_file=examples/configs/multi_gpu.yaml
            - examples/pretrain_clm.py
            - --output_dir=/out
          env:
            - {name: HF_DILOCO_SYNCER, value: "diloco-syncer:29600"}
            - {name: HF_DILOCO_LEARNER_ID, value: "NUMBER"}
            - {name: HF_DILOCO_JOIN_TIMEOUT_SECONDS, value: "600"} # the syncer may still be starting
            - {name: HF_DILOCO_DRAIN_SECONDS, value: "20"}
            - name: HF_DILOCO_TOKEN
              valueFrom:
                secretKeyRef: {name: diloco-token, key: token}
          resources:
            requests: {cpu: "64", memory: 256Gi}
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm} # DataLoader workers and NCCL
            - {name: out, mountPath: /out}
      volumes:
        - name: shm
          emptyDir: {medium: Memory}
        - name: out
          emptyDir: {} # use a persistent volume to keep the inner optimizer state across pods
