{{/* The fields that the pods of nodes and of Jobs share. */}}
{{- define "helenus.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "helenus.container" -}}
image: "{{ required "set image.repository" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/*
The command that runs a file of scripts/. Takes the root context and the script's name.
Comments are left out, so that editing one restarts no pod.
*/}}
{{- define "helenus.script" -}}
{{- $files := (first .).Files -}}
{{- $text := print ($files.Get "scripts/dns.sh") ($files.Get (printf "scripts/%s.sh" (last .))) -}}
- bash
- -c
- |
  {{- regexReplaceAll "(?m)^ *(#.*)?\n" $text "" | trim | nindent 2 }}
- {{ last . }}
{{- end }}

{{/* The configuration that nodes and `helenus scaledown` share. */}}
{{- define "helenus.env" -}}
- name: HELENUS_CLUSTER_NAME
  value: {{ include "helenus.clusterName" . | quote }}
- name: HELENUS_DATA_CENTER
  value: {{ .Values.dataCenter | quote }}
- name: HELENUS_CLUSTER_BROADCAST_ADDRESS
  valueFrom: { fieldRef: { fieldPath: status.podIP } }
{{- if .Values.auth.enabled }}
- name: HELENUS_CLUSTER_SECRET_FILE
  value: /etc/helenus/cluster/secret
{{- end }}
{{- if .Values.tls.existingSecret }}
- { name: HELENUS_TLS_CLIENT, value: required }
- { name: HELENUS_TLS_INTERNODE, value: required }
# Prometheus scrapes pods by address, which the certificate does not name.
- { name: HELENUS_TLS_HTTP, value: optional }
- { name: HELENUS_TLS_CERTIFICATE_FILE, value: /etc/helenus/tls/tls.crt }
- { name: HELENUS_TLS_KEY_FILE, value: /etc/helenus/tls/tls.key }
- { name: HELENUS_TLS_CA_FILE, value: /etc/helenus/tls/ca.crt }
{{- with .Values.tls.nodeIdentities }}
- { name: HELENUS_TLS_NODE_IDENTITIES, value: {{ join "," . | quote }} }
{{- end }}
{{- end }}
{{- with include "helenus.backupUrl" . }}
- { name: HELENUS_BACKUP_URL, value: {{ . | quote }} }
{{- end }}
{{- with .Values.env }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The ConfigMaps of startup.yaml. If both exist, the second takes precedence. */}}
{{- define "helenus.startupEnv" -}}
- configMapRef: { name: {{ include "helenus.name" . }}-startup }
- configMapRef: { name: {{ include "helenus.name" . }}-initialized, optional: true }
{{- end }}

{{/* Differs from helenus.selector, so that services and the disruption budget ignore Jobs. */}}
{{- define "helenus.jobSelector" -}}
app.kubernetes.io/name: helenus-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* A Job's pod template. It ends inside the container, to which the caller adds a command. */}}
{{- define "helenus.jobTemplate" -}}
metadata:
  labels:
    {{- include "helenus.jobSelector" . | nindent 4 }}
  {{- with .Values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "helenus.pod" . | nindent 2 }}
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  containers:
    - name: helenus
      {{- include "helenus.container" . | nindent 6 }}
      resources:
        requests: { cpu: 10m, memory: 64Mi }
        limits: {{ dig "resources" "limits" dict .Values.AsMap | toJson }}
{{- end }}

{{/* The pod template of a Job that ends once the cluster exists. */}}
{{- define "helenus.awaitCluster" -}}
{{ include "helenus.jobTemplate" . }}
      command:
        {{- include "helenus.script" (list . "await-cluster") | nindent 8 }}
        - {{ include "helenus.name" . }}
{{- end }}
