{{- $policy := .Values.networkPolicy | default dict }}
{{- if dig "enabled" true $policy }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "helenus.name" . }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "helenus.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{ port: 7000 }, { port: 7001 }]
      from:
        - podSelector:
            matchLabels:
              {{- include "helenus.selector" . | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "helenus.jobSelector" . | nindent 14 }}
        {{- with $policy.peers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    - ports: [{ port: 9042 }, { port: 9180 }]
      from:
        {{- with $policy.clients }}
        - podSelector:
            matchLabels:
              {{- include "helenus.selector" $ | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "helenus.jobSelector" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - podSelector: {}
        {{- end }}
{{- end }}
