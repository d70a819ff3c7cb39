{{- /*
Jobs that decommission nodes before their pods are removed. Other changes must not depend on the
cluster's health, because they may be meant to restore it.

`helm upgrade` sees the release, and renders the Job `scaledown` only if it removes pods. A rollback
uses the hooks that were rendered for its target, and Argo CD renders without seeing the release.
Those run the Job `check`, which decides when it runs.
*/}}
{{- $name := include "helenus.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $startup := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-startup") }}
{{- $hooks := dict "check" "pre-rollback" }}
{{- if not $current }}
{{- $_ := set $hooks "check" "pre-rollback,pre-upgrade" }}
{{- else if lt $replicas (max $current.spec.replicas (dig "data" "CURRENT_REPLICAS" 0 $startup)) }}
{{- $_ := set $hooks "scaledown" "pre-upgrade" }}
{{- end }}
# Precedes the Jobs, so that a decommissioned pod that restarts does not join again.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-target
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation
data:
  TARGET_REPLICAS: {{ $replicas | quote }}
{{- range $job, $events := $hooks }}
{{- with $ }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $job }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # A failed Job remains for a day, because its log has the reason.
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "helenus.jobTemplate" . | nindent 4 }}
          command:
            {{- if eq $job "check" }}
            {{- include "helenus.script" (list . "check") | nindent 12 }}
            - {{ $replicas | quote }}
            - {{ $name }}-{{ $replicas }}.{{ $name }}-nodes
            {{- end }}
            {{- include "helenus.script" (list . "await-surplus") | nindent 12 }}
            - {{ $name }}
            - {{ $replicas | quote }}
            - helenus
            - scaledown
            - {{ printf "--prefix=%s%s-" (include "helenus.nodeNamePrefix" .) $name | quote }}
            - --replicas={{ $replicas }}
            {{- include "helenus.settings" . | nindent 12 }}
          env:
            - name: HELENUS_CLUSTER_SEEDS
              value: {{ include "helenus.seeds" . | quote }}
            {{- include "helenus.env" . | nindent 12 }}
          # Argo CD also runs this hook before the install, when no ConfigMap or Secret exists yet.
          envFrom:
            - configMapRef: { name: {{ $name }}-startup, optional: true }
          volumeMounts:
            - { name: cluster, mountPath: /etc/helenus/cluster, readOnly: true }
            {{- if .Values.tls.existingSecret }}
            - { name: tls, mountPath: /etc/helenus/tls, readOnly: true }
            {{- end }}
      volumes:
        - name: cluster
          secret: { secretName: {{ include "helenus.clusterSecret" . }}, defaultMode: 288, optional: true }
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret: { secretName: {{ . }}, defaultMode: 288, optional: true }
        {{- end }}
{{- end }}
{{- end }}
