{{- /*
Checks the configuration with the image that will run it, before any other hook. In an install it
runs afterwards, because its pod may need what a parent chart creates.
*/}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "helenus.name" . }}-settings
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-2"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  template:
    {{- include "helenus.jobTemplate" . | nindent 4 }}
          command:
            {{- include "helenus.script" (list . "settings") | nindent 12 }}
            {{- include "helenus.settings" . | nindent 12 }}
          env:
            - name: HELENUS_CLUSTER_SEEDS
              value: {{ include "helenus.seeds" . | quote }}
            {{- include "helenus.nodeEnv" . | nindent 12 }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: { name: {{ . | quote }}, optional: true }
          {{- end }}
