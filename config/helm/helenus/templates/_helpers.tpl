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
