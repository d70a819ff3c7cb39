{{/* Takes the chart's fields and the user's, each of which replaces the chart's as a whole. */}}
{{- define "helenus.override" -}}
{{- $fields := first . -}}
{{- range $key, $value := last . -}}
{{- $_ := set $fields $key $value -}}
{{- end -}}
{{- toYaml $fields -}}
{{- end }}

{{/* The fields that the pods of nodes and of Jobs share. */}}
{{- define "helenus.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not .Values.openShift }}
{{- $context = merge $context (dict "runAsUser" 999 "runAsGroup" 999 "fsGroup" 999) }}
{{- end }}
securityContext:
  {{- include "helenus.override" (list $context .Values.podSecurityContext) | nindent 2 }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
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
image: "{{ required "set image.repository" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion | include "helenus.text" }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
securityContext:
  {{- include "helenus.override" (list $context .Values.securityContext) | nindent 2 }}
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
{{- if ne (toString (get (.Values.settings | default dict) "tls.internode")) "disabled" }}
- { name: HELENUS_TLS_CA_FILE, value: /etc/helenus/tls/ca.crt }
{{- with .Values.tls.nodeIdentities }}
- { name: HELENUS_TLS_NODE_IDENTITIES, value: {{ join "," . | quote }} }
{{- end }}
{{- end }}
{{- end }}
{{- if (.Values.encryption).existingSecret }}
- { name: HELENUS_ENCRYPTION_KEY_FILE, value: /etc/helenus/master-key/key }
{{- end }}
{{- if (.Values.encryption).previousSecret }}
- { name: HELENUS_ENCRYPTION_PREVIOUS_KEY_FILE, value: /etc/helenus/previous-key/key }
{{- end }}
{{- with include "helenus.backupUrl" . }}
- { name: HELENUS_BACKUP_URL, value: {{ . | quote }} }
{{- end }}
{{- with .Values.env }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "helenus.nodeEnv" -}}
- name: POD_NAME
  valueFrom: { fieldRef: { fieldPath: metadata.name } }
- name: HELENUS_NODE_NAME
  value: {{ printf "%s$(POD_NAME)" (include "helenus.nodeNamePrefix" .) | quote }}
- name: HELENUS_ZONE
  valueFrom: { fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" } }
{{- if .Values.auth.enabled }}
- name: HELENUS_AUTH_AUTHENTICATOR
  value: password
- name: HELENUS_AUTH_SUPERUSER_PASSWORD_FILE
  value: /etc/helenus/superuser/password
{{- end }}
{{ include "helenus.env" . }}
{{- end }}

{{/* The value `settings` as a list of options. */}}
{{- define "helenus.settings" -}}
{{- range $key, $value := .Values.settings }}
{{- if not (kindIs "invalid" $value) }}
- {{ printf "--set=%s=%s" $key (include "helenus.text" $value) | quote }}
{{- end }}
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
    {{- include "helenus.podLabels" (list . (include "helenus.jobSelector" .)) | nindent 4 }}
  {{- with .Values.podAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "helenus.pod" . | nindent 2 }}
  {{- /* A hook may run before the chart has created its own account. */}}
  {{- if and (.Values.serviceAccount).name (not .Values.serviceAccount.create) }}
  serviceAccountName: {{ quote .Values.serviceAccount.name }}
  {{- end }}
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
