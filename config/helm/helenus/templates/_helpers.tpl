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

{{/* The first three pods. */}}
{{- define "helenus.seeds" -}}
{{- $name := include "helenus.name" . -}}
{{- range $ordinal := until (min 3 (int .Values.replicas) | int) -}}
{{- if $ordinal }},{{ end }}{{ $name }}-{{ $ordinal }}.{{ $name }}-nodes
{{- end -}}
{{- end }}

{{- define "helenus.clusterSecret" -}}
{{- .Values.auth.existingClusterSecret | default (printf "%s-cluster" (include "helenus.name" .)) -}}
{{- end }}
