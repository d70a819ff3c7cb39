{{/* Short enough for the suffixes of pods and of their revision labels. */}}
{{- define "helenus.name" -}}
{{- ternary .Release.Name (printf "%s-helenus" .Release.Name) (contains "helenus" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "helenus.selector" -}}
app.kubernetes.io/name: helenus
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "helenus.labels" -}}
{{ include "helenus.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Takes the root context and the chart's own labels for a pod. */}}
{{- define "helenus.podLabels" -}}
{{- $values := (first .).Values -}}
{{- merge (dict) ($values.podLabels | default dict) (last . | fromYaml) ($values.commonLabels | default dict) | toYaml -}}
{{- end }}

{{/* A string, number or boolean as text. Helm itself would print 1000000 as 1e+06. */}}
{{- define "helenus.text" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end }}

{{/* The bytes of a quantity such as 20Gi, which Kubernetes may have rewritten in another unit. */}}
{{- define "helenus.bytes" -}}
{{- $bytes := regexFind "^[0-9.]+" . | float64 -}}
{{- $powers := dict "" 0 "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 -}}
{{- $base := ternary 1024 1000 (hasSuffix "i" .) -}}
{{- range until (regexFind "[kKMGTP]" . | get $powers | int) -}}
{{- $bytes = mulf $bytes $base -}}
{{- end -}}
{{- if hasSuffix "m" . }}{{ $bytes = divf $bytes 1000 }}{{ end -}}
{{- int64 $bytes -}}
{{- end }}

{{- define "helenus.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ include "helenus.name" . }}{{ end -}}
{{- end }}

{{- define "helenus.clusterName" -}}
{{- .Values.clusterName | default (printf "%s/%s" .Release.Namespace (include "helenus.name" .)) -}}
{{- end }}

{{/* What precedes the pod's name in `node_name`, to make it unique across releases. */}}
{{- define "helenus.nodeNamePrefix" -}}
{{ .Values.dataCenter }}/{{ .Release.Namespace }}/
{{- end }}

{{/* The first three pods, and those of other releases. */}}
{{- define "helenus.seeds" -}}
{{- $name := include "helenus.name" . -}}
{{- range $ordinal := until (min 3 (int .Values.replicas) | int) -}}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}-nodes
{{- end -}}
{{- range .Values.extraSeeds }},{{ . }}{{ end -}}
{{- end }}

{{- define "helenus.clusterSecret" -}}
{{- .Values.auth.existingClusterSecret | default (printf "%s-cluster" (include "helenus.name" .)) -}}
{{- end }}

{{/* The name of the claim for backups, or nothing. */}}
{{- define "helenus.backupClaim" -}}
{{- $backup := .Values.backup -}}
{{- if gt (list $backup.url $backup.volume.storageClass $backup.volume.existingClaim | compact | len) 1 -}}
{{- fail "set only one of backup.url, backup.volume.storageClass and backup.volume.existingClaim" -}}
{{- end -}}
{{- if $backup.volume.storageClass -}}
{{- include "helenus.name" . }}-backups
{{- else -}}
{{- $backup.volume.existingClaim -}}
{{- end -}}
{{- end }}

{{- define "helenus.backupUrl" -}}
{{- if include "helenus.backupClaim" . }}/backups{{ else }}{{ .Values.backup.url }}{{ end -}}
{{- end }}
