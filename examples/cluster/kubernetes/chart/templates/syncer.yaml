{{- $syncer := .Values.syncer }}
{{- if not $syncer.address }}
{{- $port := int $syncer.port }}
{{- $shards := int $syncer.shards }}
{{- if and (not $syncer.storage.size) (or (not $syncer.mirror) (gt $shards 1)) }}
{{- fail "Without syncer.storage.size, a replaced pod loses its files. That needs syncer.mirror and a single shard." }}
{{- end }}
{{- if and $syncer.advertise (ne (len $syncer.advertise) $shards) }}
{{- fail "syncer.advertise needs one address for each of syncer.shards." }}
{{- end }}
{{- range $index := until $shards }}
{{- $component := ternary "syncer" (printf "shard-%d" $index) (eq $index 0) }}
{{- $name := printf "%s-%s" $.Release.Name $component }}
{{- $address := printf "%s:%d" $name $port }}
{{- if $syncer.advertise }}
{{- $address = index $syncer.advertise $index }}
{{- end }}
{{- $network := list (printf "--listen=0.0.0.0:%d" $port) (print "--advertise=" $address) }}
{{- $job := dict "values" $.Values "release" $.Release.Name "name" $name "settings" $syncer "directory" "/runs" }}
{{- $job = merge $job (dict "resources" $syncer.resources "graceSeconds" $syncer.shutdownSeconds "port" $port) }}
{{- if eq $index 0 }}
{{- $command := list "hf-diloco" "syncer" "--run-dir=/runs/run" (printf "--syncer-shards=%d" $shards) }}
{{- with $syncer.mirror }}
{{- $command = append $command (print "--mirror=" .) }}
{{- end }}
{{- $env := list (dict "name" "HF_DILOCO_SYNCER_SECRET_FILE" "value" "/credentials/syncer-secret") }}
{{- $job = merge $job (dict "role" "syncer" "credential" "syncer-secret" "env" $env "fatalExitCodes" (list 2 78)) }}
{{- $job = set $job "command" (concat $command $network $syncer.args) }}
{{- else }}
{{- $command := list "hf-diloco" "shard" (printf "%s-syncer:%d" $.Release.Name $port) (printf "--index=%d" $index) }}
{{- $env := list (dict "name" "HF_DILOCO_TOKEN_FILE" "value" "/credentials/token") }}
{{- $job = merge $job (dict "role" "shard" "credential" "token" "env" $env) }}
{{- $job = set $job "command" (concat $command (list "--shard-dir=/runs/shard" "--stopped-exit-code=75") $network) }}
{{- end }}
{{- include "hf-diloco.job" $job }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  annotations: {{ toJson $syncer.service.annotations }}
spec:
  type: {{ quote $syncer.service.type }}
  selector:
    app.kubernetes.io/instance: {{ quote $.Release.Name }}
    app.kubernetes.io/component: {{ $component }}
  ports: [{name: links, port: {{ $port }}, targetPort: links}]
{{- end }}
{{- end }}
