{{/*
A Job with one pod, and its volume claim.

values, release: those of the chart. name: of the Job. role: the name of the container.
settings: values.syncer or values.learners. command, env, resources: of the container.
credential: the only key of the Secret that the pod receives. directory: where its own volume is mounted.
graceSeconds: time to stop. fatalExitCodes: codes after which a replacement is useless. port: to probe, if any.
*/}}
{{- define "hf-diloco.job" }}
{{- if .settings.storage.size }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .name }}
  annotations:
    helm.sh/resource-policy: keep # uninstalling must not delete the model or the checkpoints
spec:
  accessModes: [ReadWriteOnce]
  {{- with .settings.storage.className }}
  storageClassName: {{ quote . }}
  {{- end }}
  resources: {requests: {storage: {{ quote .settings.storage.size }}}}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .name }}
  labels: {{ merge (dict "app.kubernetes.io/instance" .release) .settings.jobLabels | toJson }}
spec:
  backoffLimit: 100 # counts failures, but not preemptions
  podReplacementPolicy: Failed # the old pod holds the lock or the learner id until it has saved
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget}]
      - action: Ignore
        onExitCodes: {operator: In, values: [75]}
      {{- with .fatalExitCodes }}
      - action: FailJob
        onExitCodes: {operator: In, values: {{ toJson . }}}
      {{- end }}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: hf-diloco
        app.kubernetes.io/instance: {{ quote .release }}
        app.kubernetes.io/component: {{ trimPrefix (print .release "-") .name }}
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: {{ int .graceSeconds }}
      enableServiceLinks: false # their variables could start with HF_DILOCO_
      {{- with .values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      imagePullSecrets: {{ toJson .values.imagePullSecrets }}
      nodeSelector: {{ toJson .settings.nodeSelector }}
      tolerations: {{ toJson .settings.tolerations }}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ int .values.userId }}
        runAsGroup: {{ int .values.userId }}
        fsGroup: {{ int .values.userId }}
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: {{ .role }}
          image: {{ required "Set `image` to an image with hf-diloco and your script." .values.image | quote }}
          command: {{ toJson .command }}
          env: {{ concat .env .values.env | toJson }}
          envFrom: {{ toJson .values.envFrom }}
          resources: {{ toJson .resources }}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          {{- with .port }}
          ports: [{name: links, containerPort: {{ . }}}]
          readinessProbe: {tcpSocket: {port: links}, periodSeconds: 5}
          {{- end }}
          volumeMounts:
            - {name: credentials, mountPath: /credentials, readOnly: true}
            - {name: own, mountPath: {{ .directory }}}
            - {name: shm, mountPath: /dev/shm} # for DataLoader workers and NCCL
            {{- range .values.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: credentials
          secret:
            secretName: {{ quote .values.credentialsSecret }}
            defaultMode: 288 # 0440
            items: [{key: {{ .credential }}, path: {{ .credential }}}]
        - name: own
          {{- if .settings.storage.size }}
          persistentVolumeClaim: {claimName: {{ .name }}}
          {{- else }}
          emptyDir: {}
          {{- end }}
        - {name: shm, emptyDir: {medium: Memory}}
        {{- range .values.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
