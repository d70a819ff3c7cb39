{{- /*
Settings that change without restarting a pod. A container reads them whenever it starts.

Empty pods may initialize a cluster only during the first install. Once the cluster exists, a hook
creates the ConfigMap NAME-initialized, which withdraws that permission. Being a hook, it belongs to
no revision: it outlasts a rollback to the first one, an uninstall, and tools that render every
change as an install.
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

{{- /* An upgrade continues a first install that has failed. */}}
{{- $wasAllowed := eq (dig "data" "HELENUS_CLUSTER_ALLOW_INITIALIZATION" "" $startup) "true" }}
{{- $isAllowed := and (or .Release.IsInstall $wasAllowed) (not $isInitialized) (not .Values.extraSeeds) }}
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
---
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
    {{- include "helenus.jobTemplate" . | nindent 4 }}
          command:
            {{- include "helenus.script" (list . "await-cluster") | nindent 12 }}
            - {{ $name }}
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
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  HELENUS_CLUSTER_ALLOW_INITIALIZATION: "false"
{{- end }}
