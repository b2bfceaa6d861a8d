{{/* The name of the objects, and the value of the label `app`. */}}
{{- define "danube-raft.fullname" -}}
{{ .Release.Name }}{{ if not (contains .Chart.Name .Release.Name) }}-{{ .Chart.Name }}{{ end }}
{{- end }}

{{/* The variable or the Secret that enables backups, or nothing. */}}
{{- define "danube-raft.backupSource" -}}
{{ range .Values.extraEnv }}{{ if eq (upper .name) "DANUBE_RAFT_BACKUP_DIR" }}{{ .name }}{{ end }}{{ end }}
{{- .Values.backup.existingSecret | default "" }}
{{- end }}

{{- define "danube-raft.image" -}}
{{ .Values.image.repository }}{{ with .Values.image.tag }}:{{ . }}{{ end }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Every pod is a seed node, so that empty pods cannot bootstrap a second cluster while any pod has data. */}}
{{- define "danube-raft.seedNodes" -}}
{{ $name := include "danube-raft.fullname" . -}}
{{ range until (int .Values.replicas) }}{{ if . }},{{ end }}{{ $name }}-{{ . }}.{{ $name }}:7650
{{- end }}
{{- end }}

{{/* The Prometheus job. The alert rules expect one job per cluster, whose name contains "danube-raft". */}}
{{- define "danube-raft.job" -}}
danube-raft/{{ .Release.Namespace }}/{{ include "danube-raft.fullname" . }}
{{- end }}

{{/* A Kubernetes quantity without its suffix. */}}
{{- define "danube-raft.number" -}}
{{- $factors := dict "" 1 "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
  "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
{{- $suffix := regexFind "[A-Za-z]*$" (toString .) }}
{{- toString . | trimSuffix $suffix | mulf (get $factors $suffix) }}
{{- end }}

{{/* A Kubernetes quantity in bytes, rounded up. The result is at most 1e18, so that arithmetic cannot overflow. */}}
{{- define "danube-raft.bytes" -}}
{{ include "danube-raft.number" . | ceil | minf 1e18 | int64 }}
{{- end }}

{{/* A quantity as the user wrote it. Go would print a large number with an exponent. */}}
{{- define "danube-raft.quantity" -}}
{{ toJson . | trimAll `"` }}
{{- end }}

{{/* With the default podSecurityContext, this meets the "restricted" Pod Security Standard. */}}
{{- define "danube-raft.containerSecurityContext" -}}
allowPrivilegeEscalation: false
capabilities: {drop: [ALL]}
readOnlyRootFilesystem: true
{{- end }}

{{/* The entries of a dictionary that are not empty, as fields of a pod template's spec. */}}
{{- define "danube-raft.podFields" -}}
{{- range $field, $value := . }}
{{- if $value }}{{ dict $field $value | toYaml | nindent 6 }}{{ end }}
{{- end }}
{{- end }}
