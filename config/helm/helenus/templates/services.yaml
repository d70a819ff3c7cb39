# Names each pod. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "helenus.name" . }}-nodes
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "helenus.selector" . | nindent 4 }}
  ports:
    - { name: internode, port: 7000, targetPort: internode }
    - { name: http, port: 9180, targetPort: http }
---
# The contact point for drivers. It is headless so that they see the addresses of ready pods, which
# match those that they discover.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "helenus.name" . }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  selector:
    {{- include "helenus.selector" . | nindent 4 }}
  ports:
    - { name: cql, port: 9042, targetPort: cql }
    - { name: http, port: 9180, targetPort: http }
