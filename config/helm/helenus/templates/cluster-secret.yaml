{{- if and .Values.auth.enabled (not .Values.auth.existingClusterSecret) }}
{{- $name := include "helenus.clusterSecret" . }}
{{- $current := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    # A rotation refers to this Secret after the chart has stopped rendering it.
    helm.sh/resource-policy: keep
data:
  secret: {{ dig "data" "secret" (randAlphaNum 48 | b64enc) $current | quote }}
{{- end }}
