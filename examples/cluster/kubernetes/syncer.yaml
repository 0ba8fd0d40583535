# The syncer: a Job on CPUs, a Service for its port, and a volume for its run directory.
apiVersion: v1
kind: Service
metadata:
  name: diloco-syncer
spec:
  selector: {app: diloco-syncer}
  ports:
    - {name: links, port: 29600, targetPort: links}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: diloco-runs
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 200Gi}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: diloco-syncer
spec:
  backoffLimit: 100 # the syncer resumes from its run directory
  template:
    metadata:
      labels: {app: diloco-syncer}
    spec:
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 300 # time to write a checkpoint and the model
      securityContext: # makes the volume writable for a non-root image
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: syncer
          image: registry.example/hf-diloco:latest
          # No shell wrapper, so that SIGTERM reaches the syncer.
          command:
            - hf-diloco
            - syncer
            - --listen=0.0.0.0:29600
            - --run-dir=/runs/a
            - --expected-learners=4
          ports:
            - {name: links, containerPort: 29600}
          readinessProbe: # the auth token exists once the port is open
            tcpSocket: {port: links}
            periodSeconds: 5
          resources:
            requests: {cpu: "8", memory: 64Gi}
          volumeMounts:
            - {name: runs, mountPath: /runs}
      volumes:
        - name: runs
          persistentVolumeClaim: {claimName: diloco-runs}
