{{- /* Rejects what the schema cannot express. Renders nothing. */}}
{{- $name := .Release.Name }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) }}
  {{- fail "the release name must start with a letter, and have at most 52 letters, digits and hyphens" }}
{{- end }}

{{- with .Values.image }}
  {{- if or (not .repository) (and (not .digest) (has .tag (list "" "latest"))) }}
    {{- fail (cat "set image.repository, and image.digest or a fixed image.tag other than `latest`,"
      "so that a restart cannot change the version of a node") }}
  {{- end }}
{{- end }}

{{- /* The rule of danube_raft/node/memory_budget.py. The highest quota leaves the limit to the memory. */}}
{{- $mib := 1048576 }}
{{- $maxQuota := mul $mib $mib }}
{{- $quota := include "danube-raft.bytes" .Values.quota | int64 }}
{{- $limit := include "danube-raft.bytes" .Values.resources.limits.memory | int64 }}
{{- $storeMib := div (max (div (mul (sub $limit (mul 200 $mib)) 5) 7) (div $limit 16) $mib) $mib }}
{{- if or (lt $quota $mib) (gt $quota $maxQuota) }}
  {{- fail (printf "quota %v must be between 1Mi and 1Ti" .Values.quota) }}
{{- else if and (gt $quota (mul $storeMib $mib)) (ne $quota $maxQuota) }}
  {{- fail (printf "quota %v does not fit in resources.limits.memory %v: lower it to %dMi, or raise the limit to %dMi"
    .Values.quota .Values.resources.limits.memory $storeMib (divf $quota $mib | ceil | mulf 1.4 | ceil | add 200)) }}
{{- end }}

{{- if and .Values.etcd.enabled (not .Values.etcd.tlsSecret) }}
  {{- fail "etcd.enabled requires etcd.tlsSecret" }}
{{- end }}
{{- with .Values.metrics }}
  {{- if and .podMonitor.enabled (not .enabled) }}
    {{- fail "metrics.podMonitor.enabled requires metrics.enabled" }}
  {{- else if and .prometheusRule.enabled (not .podMonitor.enabled) }}
    {{- fail "metrics.prometheusRule.enabled requires metrics.podMonitor.enabled" }}
  {{- end }}
{{- end }}

{{- $settings := "DATA_DIR|QUOTA_BYTES|SEED_NODES|CLUSTER_KEY_FILE|(RAFT|CLIENT|HEALTH|ETCD)_(LISTEN|ADVERTISE)" }}
{{- range .Values.extraEnv }}
  {{- if regexMatch (printf "^(POD|NAMESPACE|(?i)DANUBE_RAFT_(%s))$" $settings) .name }}
    {{- fail (printf "extraEnv must not contain %s, because the chart sets it" .name) }}
  {{- end }}
{{- end }}

{{- /* Only `helm install` and `helm upgrade` look up objects. The claim template guards the other commands. */}}
{{- $replicas := int .Values.replicas }}
{{- $deployedReplicas := $replicas }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $claim := first .spec.volumeClaimTemplates }}
  {{- $deployedReplicas = dig "metadata" "annotations" "danube-raft/replicas" 3 $claim | int }}
{{- end }}
{{- range untilStep $replicas 7 1 }}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" $name .) }}
    {{- $deployedReplicas = max $deployedReplicas (add1 .) | int }}
  {{- end }}
{{- end }}
{{- if ne $replicas $deployedReplicas }}
  {{- $kubectl := printf "kubectl --namespace %s" .Release.Namespace }}
  {{- $orphan := printf "%s delete statefulset %s --cascade=orphan" $kubectl $name }}
  {{- $steps := list }}
  {{- if gt $replicas $deployedReplicas }}
    {{- $steps = list $orphan "repeat this command with --no-hooks" }}
    {{- range untilStep $deployedReplicas $replicas 1 }}
      {{- $steps = printf "danube-raft members add %s-%d.%s:7650" $name . $name | append $steps }}
    {{- end }}
  {{- else }}
    {{- $claims := "" }}
    {{- range untilStep $replicas $deployedReplicas 1 }}
      {{- $steps = printf "danube-raft members remove %s-%d.%s:7650" $name . $name | append $steps }}
      {{- $claims = printf "%s data-%s-%d" $claims $name . }}
    {{- end }}
    {{- $steps = concat $steps (list (printf "%s scale statefulset %s --replicas %d" $kubectl $name $replicas)
      (printf "%s delete pvc%s" $kubectl $claims) $orphan) }}
  {{- end }}
  {{- fail (printf "replicas is %d, but %s is deployed or has volumes for %d. %s\n  %s\n  repeat this command"
    $replicas $name $deployedReplicas "Keep that number, or scale the running cluster:" (join "\n  " $steps)) }}
{{- end }}
