{{- /* A Secret, because a script may create roles with passwords. */}}
{{- with .Values.initScripts }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "helenus.name" $ }}-init
  labels:
    {{- include "helenus.labels" $ | nindent 4 }}
data:
  {{- range $file, $script := . }}
  {{ quote $file }}: {{ b64enc $script | quote }}
  {{- end }}
{{- end }}
