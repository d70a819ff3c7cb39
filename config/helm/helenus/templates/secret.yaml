{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "helenus.name" . }}-superuser
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
data:
  password: {{ required "set auth.existingSecret or auth.password, or auth.enabled=false" .Values.auth.password | include "helenus.text" | b64enc | quote }}
{{- end }}
