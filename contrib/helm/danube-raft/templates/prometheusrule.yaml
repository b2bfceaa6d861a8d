{{- if .Values.metrics.prometheusRule.enabled }}
{{- /* Every selector is limited to this release's job, or two releases would fire each alert twice. */}}
{{- $selector := printf "{job=%q}" (include "danube-raft.job" .) }}
{{- $alerts := .Files.Get "files/prometheus-alerts.yaml" | fromYaml }}
{{- range $alerts.groups }}
  {{- range .rules }}
    {{- $expression := regexReplaceAll `\b(up|(danube_raft|etcd)_\w+)\b` .expr (print "${1}" $selector) }}
    {{- $_ := replace "}{" ", " $expression | set . "expr" }}
  {{- end }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "danube-raft.fullname" . | quote }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ toJson .Values.metrics.prometheusRule.labels }}
spec: {{- toYaml $alerts | nindent 2 }}
{{- end }}
