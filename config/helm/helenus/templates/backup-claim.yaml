{{- with .Values.backup.volume.storageClass }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "helenus.backupClaim" $ }}
  labels:
    {{- include "helenus.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteMany]
  storageClassName: {{ . | quote }}
  resources:
    requests:
      storage: {{ $.Values.backup.volume.size }}
{{- end }}
