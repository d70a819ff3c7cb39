{{- /*
Settings that change without restarting a pod. A container reads them whenever it starts.

Empty pods may initialize a cluster only during the first install. Once the cluster exists, a hook
creates the ConfigMap NAME-initialized, which withdraws that permission. Being a hook, it belongs to
no revision: it outlasts a rollback to the first one, an uninstall, and tools that render every
change as an install.

Helm may be interrupted before that hook. So the permission also needs the Job NAME-init-* to be
running, which the pods see in DNS. That Job is no hook, and ends by itself once a pod is ready.
*/}}
{{- $name := include "helenus.name" . }}
{{- $startup := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-startup") }}
{{- $marker := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-initialized") }}

{{- /* An install that finds none of an earlier release's claims starts afresh. */}}
{{- $isMarkerStale := and $marker .Release.IsInstall }}
{{- if $isMarkerStale }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name }}
{{- $isMarkerStale = false }}
{{- end }}
{{- end }}
{{- end }}
{{- $isInitialized := and $marker (not $isMarkerStale) }}

{{- /* An upgrade continues a first install that has failed, unless the cluster has formed since. */}}
{{- $hasFormed := false }}
{{- if and .Release.IsUpgrade (not $isInitialized) }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (regexMatch (printf "^%s-init-[0-9a-f]{5}$" $name) .metadata.name) .status.succeeded }}
{{- $hasFormed = true }}
{{- end }}
{{- end }}
{{- end }}
{{- $wasAllowed := eq (dig "data" "HELENUS_CLUSTER_ALLOW_INITIALIZATION" "" $startup) "true" }}
{{- $isAllowed := and (or .Release.IsInstall $wasAllowed) (not (or $isInitialized $hasFormed .Values.extraSeeds)) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-startup
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
data:
  HELENUS_CLUSTER_SEEDS: {{ include "helenus.seeds" . | quote }}
  HELENUS_CLUSTER_ALLOW_INITIALIZATION: {{ $isAllowed | quote }}
  # The next change is checked against these.
  CURRENT_REPLICAS: {{ int .Values.replicas | quote }}
  CURRENT_CLUSTER_NAME: {{ include "helenus.clusterName" . | quote }}
  CURRENT_DATA_CENTER: {{ .Values.dataCenter | quote }}
{{- if $isMarkerStale }}
---
# Deletes the earlier release's ConfigMap of this name, and then itself.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-initialized
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- if $isAllowed }}
{{- $template := include "helenus.awaitCluster" . }}
{{- /* A Job's template cannot change, so another template gets another name. */}}
{{- $job := printf "%s-init-%s" $name (sha256sum $template | trunc 5) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
spec:
  template:
    {{- $template | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-init
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
spec:
  clusterIP: None
  selector:
    job-name: {{ $job }}
  # Nothing listens, but some DNS servers publish only the endpoints that have a port.
  ports:
    - { name: unused, port: 9 }
---
# Delays the hook that follows.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-install
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  template:
    {{- $template | nindent 4 }}
{{- end }}
{{- if not $isInitialized }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-initialized
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ if $hasFormed }}pre-upgrade{{ else }}post-install,post-upgrade{{ end }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  HELENUS_CLUSTER_ALLOW_INITIALIZATION: "false"
{{- end }}
