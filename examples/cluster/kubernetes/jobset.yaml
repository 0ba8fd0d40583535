# One learner on two nodes with 8 GPUs each, for the syncer of the release `run`. Replace NUMBER with an unused id:
#   sed "s/NUMBER/10/" jobset.yaml | kubectl apply -f -
# Each learner is its own JobSet, so that a failure restarts all its nodes and no other learner.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: learner-NUMBER
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
  failurePolicy:
    maxRestarts: 20
    restartStrategy: BlockingRecreate # the old pods hold the learner id until they have saved
    rules:
      - name: preemption
        action: RestartJobSetAndIgnoreMaxRestarts
        onJobFailureReasons: [PodFailurePolicy]
  replicatedJobs:
    - name: node
      template:
        spec:
          completionMode: Indexed
          completions: 2
          parallelism: 2
          backoffLimit: 0
          podFailurePolicy: # gives a preemption the reason PodFailurePolicy
            rules:
              - action: FailJob
                onPodConditions: [{type: DisruptionTarget}]
              - action: FailJob
                onExitCodes: {operator: In, values: [75]}
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 15
              enableServiceLinks: false
              securityContext:
                runAsNonRoot: true
                runAsUser: 1000
                fsGroup: 1000
                seccompProfile: {type: RuntimeDefault}
              initContainers:
                - name: require-gpus # without a usable driver, the script would train on the CPU
                  image: registry.example/hf-diloco:latest
                  command:
                    - python3
                    - -c
                    - import torch; torch.cuda.init(); assert torch.cuda.device_count() == 8, "PyTorch needs 8 GPUs"
                  resources:
                    limits: {nvidia.com/gpu: 8}
                  securityContext:
                    allowPrivilegeEscalation: false
                    capabilities: {drop: [ALL]}
              containers:
                - name: learner
                  image: registry.example/hf-diloco:latest
                  command:
                    - hf-diloco
                    - guard
                    - --shutdown-seconds=13
                    - --stopped-exit-code=75
                    - accelerate
                    - launch
                    - --config_file=examples/configs/multi_gpu.yaml
                    - --num_machines=2
                    - --num_processes=16
                    - --rdzv_backend=static
                    - --machine_rank=$(NODE_RANK)
                    - --main_process_ip=learner-NUMBER-node-0-0.learner-NUMBER
                    - --main_process_port=29500
                    - examples/pretrain_clm.py # needs callbacks=[DiLoCoCallback()]
                    - --output_dir=/out
                    - --per_device_train_batch_size=1
                    - --gradient_accumulation_steps=4 # the learners divide these
                  env:
                    - name: NODE_RANK
                      valueFrom:
                        fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
                    - {name: HF_DILOCO_SYNCER, value: "run-syncer:29600"}
                    - {name: HF_DILOCO_LEARNER_ID, value: "NUMBER"}
                    - {name: HF_DILOCO_TOKEN_FILE, value: /credentials/token}
                    - {name: HF_DILOCO_JOIN_TIMEOUT_SECONDS, value: "600"}
                    - {name: HF_DILOCO_DRAIN_SECONDS, value: "8"}
                  resources:
                    requests: {cpu: "64", memory: 256Gi}
                    limits: {nvidia.com/gpu: 8}
                  securityContext:
                    allowPrivilegeEscalation: false
                    capabilities: {drop: [ALL]}
                  volumeMounts:
                    - {name: credentials, mountPath: /credentials, readOnly: true}
                    - {name: shm, mountPath: /dev/shm}
                    - {name: out, mountPath: /out}
              volumes:
                - name: credentials
                  secret:
                    secretName: diloco-credentials
                    items: [{key: token, path: token}]
                - {name: shm, emptyDir: {medium: Memory}}
                - {name: out, emptyDir: {}}
