{{- with .Values.initScripts }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "helenus.name" $ }}-init
  labels:
    {{- include "helenus.labels" $ | nindent 4 }}
data:
  {{- toYaml . | nindent 2 }}
{{- end }}
