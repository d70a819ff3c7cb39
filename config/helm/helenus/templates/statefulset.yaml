{{- $name := include "helenus.name" . }}
{{- $backupClaim := include "helenus.backupClaim" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ .Values.replicas }}
  # The first start needs all seeds at once. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Lets drivers reconnect to an updated pod before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "helenus.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "helenus.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "helenus.selector" . | nindent 20 }}
        {{- end }}
      containers:
        - name: helenus
          image: "{{ required "set image.repository" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            {{- range $key, $value := .Values.settings }}
            - {{ printf "--set=%s=%v" $key $value | quote }}
            {{- end }}
          env:
            - name: HELENUS_CLUSTER_NAME
              value: {{ .Values.clusterName | default (printf "%s/%s" .Release.Namespace $name) | quote }}
            - name: HELENUS_DATA_CENTER
              value: {{ .Values.dataCenter | quote }}
            - name: HELENUS_CLUSTER_SEEDS
              value: {{ include "helenus.seeds" . | quote }}
            - name: HELENUS_CLUSTER_BROADCAST_ADDRESS
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            # A new pod may get the address of one that is being rescheduled, and must not replace it.
            - name: HELENUS_CLUSTER_REPLACE_DELAY
              value: 10m
            {{- if .Values.auth.enabled }}
            - name: HELENUS_AUTH_AUTHENTICATOR
              value: password
            - name: HELENUS_AUTH_SUPERUSER_PASSWORD_FILE
              value: /etc/helenus/superuser/password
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
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.existingSecret }}
          envFrom:
            - secretRef: { name: {{ . | quote }} }
          {{- end }}
          ports:
            - { name: cql, containerPort: 9042 }
            - { name: internode, containerPort: 7000 }
            - { name: http, containerPort: 9180 }
          readinessProbe:
            exec: { command: [helenus, ready] }
            periodSeconds: 5
            timeoutSeconds: 5
          # This port is open during commit log replay and bootstrap, which a restart would repeat.
          livenessProbe:
            tcpSocket: { port: internode }
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/cassandra }
            {{- if $backupClaim }}
            - { name: backups, mountPath: /backups }
            {{- end }}
            {{- if .Values.auth.enabled }}
            - { name: superuser, mountPath: /etc/helenus/superuser, readOnly: true }
            - { name: cluster, mountPath: /etc/helenus/cluster, readOnly: true }
            {{- end }}
            {{- if .Values.tls.existingSecret }}
            - { name: tls, mountPath: /etc/helenus/tls, readOnly: true }
            {{- end }}
            {{- if .Values.initScripts }}
            - { name: init, mountPath: /docker-entrypoint-initdb.d, readOnly: true }
            {{- end }}
      {{- if or .Values.auth.enabled .Values.tls.existingSecret .Values.initScripts $backupClaim }}
      volumes:
        {{- with $backupClaim }}
        - name: backups
          persistentVolumeClaim: { claimName: {{ . | quote }} }
        {{- end }}
        {{- if .Values.auth.enabled }}
        - name: superuser
          secret:
            secretName: {{ .Values.auth.existingSecret | default (printf "%s-superuser" $name) }}
            defaultMode: 288 # 0440
        - name: cluster
          secret:
            secretName: {{ include "helenus.clusterSecret" . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.tls.existingSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- if .Values.initScripts }}
        - name: init
          configMap: { name: {{ $name }}-init }
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
