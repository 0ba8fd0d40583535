{{- $learners := .Values.learners }}
{{- if and .Values.syncer.address (kindIs "invalid" $learners.firstId) }}
{{- fail "With syncer.address, set learners.firstId to a number above the ids of the run's other learners." }}
{{- end }}
{{- $address := .Values.syncer.address | default (printf "%s-syncer:%d" .Release.Name (int .Values.syncer.port)) }}
{{- $notice := int $learners.noticeSeconds }}
{{- $resources := deepCopy $learners.resources }}
{{- if $learners.gpus }}
{{- $resources = merge $resources (dict "limits" (dict $learners.gpuResource (int $learners.gpus))) }}
{{- end }}
{{- $env := list
  (dict "name" "HF_DILOCO_TOKEN_FILE" "value" "/credentials/token")
  (dict "name" "HF_DILOCO_JOIN_TIMEOUT_SECONDS" "value" (int $learners.joinTimeoutSeconds | toString))
  (dict "name" "HF_DILOCO_DRAIN_SECONDS" "value" (div (add1 $notice) 2 | toString))
}}
{{- range $offset := until (int $learners.count) }}
{{- $id := add $offset $learners.firstId }}
{{- $join := list "hf-diloco" "join" $address (printf "--learner-id=%d" $id) "--state-dir=/out/hf-diloco"
  (printf "--shutdown-seconds=%d" (sub $notice 2)) "--stopped-exit-code=75" "--no-syncer-exit-code=69"
}}
{{- if $learners.gpus }}
{{- $join = append $join (printf "--gpus-per-learner=%d" (int $learners.gpus)) }}
{{- end }}
{{- include "hf-diloco.job" (dict
  "values" $.Values "release" $.Release.Name "name" (printf "%s-learner-%d" $.Release.Name $id) "role" "learner"
  "settings" $learners "command" (concat $join $learners.args $.Values.script) "env" $env "resources" $resources
  "credential" "token" "directory" "/out" "graceSeconds" $notice "fatalExitCodes" (list 69 78)
) }}
{{- end }}
