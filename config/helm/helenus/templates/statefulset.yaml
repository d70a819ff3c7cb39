{{- $name := include "helenus.name" . }}
{{- $backupClaim := include "helenus.backupClaim" . }}
{{- $stopDelay := dig "maxStopDelaySeconds" 600 .Values.AsMap | int }}
{{- $keys := dict }}
{{- with (.Values.encryption).existingSecret }}{{ $_ := set $keys "master-key" . }}{{ end }}
{{- with (.Values.encryption).previousSecret }}{{ $_ := set $keys "previous-key" . }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  {{- with .Values.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ int .Values.replicas }}
  # The first start needs all seeds at once. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # Lets drivers reconnect to an updated pod before the next one stops.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "helenus.selector" . | nindent 6 }}
  # Nothing here may depend on `replicas` or on the revision, or changing those would restart pods.
  template:
    metadata:
      labels:
        {{- include "helenus.podLabels" (list . (include "helenus.labels" .)) | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: helenus
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "helenus.pod" . | nindent 6 }}
      {{- with include "helenus.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ add $stopDelay 120 }}
      # Lets the preStop hook kill a hung node, which it could not do to process 1.
      shareProcessNamespace: true
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ if .Values.requireZoneSpread }}DoNotSchedule{{ else }}ScheduleAnyway{{ end }}
          labelSelector:
            matchLabels:
              {{- include "helenus.selector" . | nindent 14 }}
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
      initContainers:
        - name: await-seeds
          {{- include "helenus.container" . | nindent 10 }}
          command:
            {{- include "helenus.script" (list . "await-seeds") | nindent 12 }}
            - {{ $name }}
          envFrom:
            {{- include "helenus.startupEnv" . | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/cassandra, readOnly: true }
      containers:
        - name: helenus
          {{- include "helenus.container" . | nindent 10 }}
          command:
            {{- include "helenus.script" (list . "start") | nindent 12 }}
            - {{ $name }}
          args:
            - serve
            {{- include "helenus.settings" . | nindent 12 }}
          env:
            {{- include "helenus.nodeEnv" . | nindent 12 }}
          envFrom:
            {{- with .Values.backup.existingSecret }}
            - secretRef: { name: {{ . | quote }} }
            {{- end }}
            {{- include "helenus.startupEnv" . | nindent 12 }}
            - configMapRef: { name: {{ $name }}-target, optional: true }
          ports:
            - { name: cql, containerPort: 9042 }
            - { name: internode, containerPort: 7000 }
            - { name: scaledown, containerPort: 7001 }
            - { name: http, containerPort: 9180 }
          readinessProbe:
            exec:
              command:
                {{- include "helenus.script" (list . "ready") | nindent 16 }}
            periodSeconds: 5
            timeoutSeconds: 5
          # A node also answers while it replays its commit log, streams or waits for its peers.
          livenessProbe:
            exec: { command: [helenus, alive] }
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 5
          # A rolling update of a Parallel StatefulSet continues even if a lower pod is down.
          lifecycle:
            preStop:
              exec:
                command:
                  {{- include "helenus.script" (list . "pre-stop") | nindent 18 }}
                  - {{ $name }}-nodes
                  - {{ $stopDelay | quote }}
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
            {{- range $volume, $_ := $keys }}
            - { name: {{ $volume }}, mountPath: /etc/helenus/{{ $volume }}, readOnly: true }
            {{- end }}
            {{- if .Values.initScripts }}
            - { name: init, mountPath: /docker-entrypoint-initdb.d, readOnly: true }
            {{- end }}
      {{- if or .Values.auth.enabled .Values.tls.existingSecret .Values.initScripts $backupClaim $keys }}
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
        {{- range $volume, $secret := $keys }}
        - name: {{ $volume }}
          secret:
            secretName: {{ quote $secret }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- if .Values.initScripts }}
        - name: init
          secret:
            secretName: {{ $name }}-init
            defaultMode: 288 # 0440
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
