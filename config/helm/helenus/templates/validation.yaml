{{- /* Refuses harmful values while the chart is rendered, before anything has changed. */}}
{{- $settings := .Values.settings | default dict }}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "helenus.name" .) }}

{{- if not (regexMatch "^[1-9][0-9]*$" (toString .Values.replicas)) }}
{{- fail "replicas must be a whole number, and at least 1. To stop all pods and keep their data, use `helm uninstall`" }}
{{- end }}
{{- if not .Values.dataCenter }}
{{- fail "dataCenter must not be empty" }}
{{- end }}
{{- if regexMatch "^v?0\\.9\\.[0-9]" (toString .Values.image.tag) }}
{{- fail "this chart's probes need Helenus 0.10 or later: set image.tag, or return to 0.9 with `helm rollback`" }}
{{- end }}

{{- $variables := list }}
{{- range .Values.env }}
{{- $variables = append $variables .name }}
{{- end }}
{{- range $key, $reason := dict
  "cluster_name" "use the value clusterName"
  "data_center" "use the value dataCenter"
  "cluster.seeds" "use the value extraSeeds"
  "node_name" "each node is named after its pod"
  "data_dir" "the nodes would start without their data"
  "cluster.allow_initialization" "empty pods could form a second cluster"
  "cluster.seed_timeout" "empty pods could form a second cluster"
}}
{{- if or (hasKey $settings $key) (has (print "HELENUS_" ($key | replace "." "_" | upper)) $variables) }}
{{- fail (printf "%s cannot be set in settings or env: %s" $key $reason) }}
{{- end }}
{{- end }}

{{- range $key, $value := $settings }}
{{- if kindIs "map" $value }}
{{- fail (printf "settings.%s is a map, but a setting's name includes its section: write \"%[1]s.%[2]s\" in a file, or --set 'settings.%[1]s\\.%[2]s=VALUE'" $key (keys $value | first)) }}
{{- end }}
{{- end }}

{{- $literals := list }}
{{- range .Values.env }}
{{- if .value }}
{{- $literals = append $literals .name }}
{{- end }}
{{- end }}
{{- range $key := list
  "auth.superuser_password"
  "cluster.secret"
  "cluster.previous_secret"
  "encryption.key_command"
  "encryption.previous_key_command"
}}
{{- $variable := print "HELENUS_" ($key | replace "." "_" | upper) }}
{{- if or (get $settings $key) (has $variable $literals) }}
{{- fail (printf "%s would be readable in the pods' manifests: put it in a Secret, and name that in the values `auth` or `encryption`, or in `env` as {name: %s, valueFrom: {secretKeyRef: {name: SECRET, key: KEY}}}" $key $variable) }}
{{- end }}
{{- end }}

{{- range $label := list "name" "instance" "version" "managed-by" }}
{{- $label = print "app.kubernetes.io/" $label }}
{{- if or (hasKey ($.Values.commonLabels | default dict) $label) (hasKey ($.Values.podLabels | default dict) $label) }}
{{- fail (printf "the chart sets the label %s: remove it from commonLabels and podLabels" $label) }}
{{- end }}
{{- end }}
{{- if hasKey (.Values.commonLabels | default dict) "app.kubernetes.io/component" }}
{{- fail "the label app.kubernetes.io/component tells the services apart: move it from commonLabels to podLabels" }}
{{- end }}
{{- if and (.Values.serviceAccount).annotations (not .Values.serviceAccount.create) }}
{{- fail "serviceAccount.annotations needs serviceAccount.create: annotate an existing account yourself" }}
{{- end }}
{{- $encryption := .Values.encryption | default dict }}
{{- if and $encryption.previousSecret (not $encryption.existingSecret) }}
{{- fail "encryption.previousSecret needs encryption.existingSecret: the Secret with the new key" }}
{{- end }}

{{- if and .Values.extraSeeds (not $current) }}
{{- if not .Values.clusterName }}
{{- fail "extraSeeds needs clusterName: the name of the cluster to join" }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingClusterSecret) }}
{{- fail "extraSeeds needs auth.existingClusterSecret: the secret of the cluster to join" }}
{{- end }}
{{- if and (dig "networkPolicy" "enabled" true .Values.AsMap) (not (.Values.networkPolicy).peers) }}
{{- fail "extraSeeds needs networkPolicy.peers in both releases, so that their pods reach each other" }}
{{- end }}
{{- end }}

{{- if $current }}
{{- /* The running configuration, by variable name. As in the node, arguments take precedence. */}}
{{- $running := dict }}
{{- $container := first $current.spec.template.spec.containers }}
{{- range $container.env }}
{{- $_ := set $running .name .value }}
{{- end }}
{{- range rest $container.args }}
{{- $setting := splitn "=" 2 (trimPrefix "--set=" .) }}
{{- $_ := set $running (print "HELENUS_" ($setting._0 | replace "." "_" | upper)) $setting._1 }}
{{- end }}
{{- if ne $running.HELENUS_CLUSTER_NAME (include "helenus.clusterName" .) }}
{{- fail (printf "clusterName cannot change: the volumes belong to '%s'" $running.HELENUS_CLUSTER_NAME) }}
{{- end }}
{{- if ne $running.HELENUS_DATA_CENTER (toString .Values.dataCenter) }}
{{- fail (printf "dataCenter cannot change: the volumes belong to '%s'" $running.HELENUS_DATA_CENTER) }}
{{- end }}
{{- $before := get $running "HELENUS_TLS_INTERNODE" }}
{{- $after := get $settings "tls.internode" | default (ternary "" "required" (empty .Values.tls.existingSecret)) }}
{{- if has (list $before $after) (list (list "" "required") (list "required" "")) }}
{{- fail "turning TLS on or off in one step would split the cluster: change tls.internode in settings step by step, as docs/operate/security.md describes" }}
{{- end }}

{{- $claim := (first $current.spec.volumeClaimTemplates).spec }}
{{- if ne ($claim.storageClassName | default "") (.Values.persistence.storageClass | default "") }}
{{- fail (printf "persistence.storageClass cannot change: set it back to '%s'" ($claim.storageClassName | default "")) }}
{{- end }}
{{- $size := $claim.resources.requests.storage }}
{{- $newSize := include "helenus.text" .Values.persistence.size }}
{{- $growth := sub (include "helenus.bytes" $newSize) (include "helenus.bytes" $size) }}
{{- if lt $growth 0 }}
{{- fail (printf "volumes cannot shrink: set persistence.size back to %s" $size) }}
{{- else if gt $growth 0 }}
{{- $claims := list }}
{{- range until (int $current.spec.replicas) }}
{{- $claims = append $claims (printf "data-%s-%d" $current.metadata.name .) }}
{{- end }}
{{- $patch := printf `{"spec":{"resources":{"requests":{"storage":"%s"}}}}` $newSize }}
{{- fail (printf "Helm cannot grow volumes by itself. Run these commands, which stop no pod, and then repeat the upgrade:\n  kubectl patch pvc -n %s %s -p '%s'\n  kubectl delete statefulset -n %[1]s %[4]s --cascade=orphan" .Release.Namespace (join " " $claims) $patch $current.metadata.name) }}
{{- end }}

{{- /* Without one of these Secrets, a pod would stop, and its successor would not start. */}}
{{- range $need := list
  (list "auth.existingSecret" (and .Values.auth.enabled .Values.auth.existingSecret) (list "password"))
  (list "auth.existingClusterSecret" (and .Values.auth.enabled .Values.auth.existingClusterSecret) (list "secret"))
  (list "tls.existingSecret" .Values.tls.existingSecret (list "tls.crt" "tls.key" "ca.crt"))
  (list "backup.existingSecret" .Values.backup.existingSecret list)
  (list "encryption.existingSecret" $encryption.existingSecret (list "key"))
  (list "encryption.previousSecret" $encryption.previousSecret (list "key"))
}}
{{- $value := first $need }}
{{- with $name := index $need 1 }}
{{- $secret := lookup "v1" "Secret" $.Release.Namespace $name }}
{{- if not $secret }}
{{- fail (printf "%s names the Secret '%s', which does not exist: create it first" $value $name) }}
{{- end }}
{{- range $key := last $need }}
{{- if not (dig "data" $key "" $secret) }}
{{- fail (printf "%s names the Secret '%s', which lacks the key '%s': add it first" $value $name $key) }}
{{- end }}
{{- end }}
{{- if and (hasPrefix "encryption." $value) (not (regexMatch "^[0-9a-fA-F]{64}$" (b64dec $secret.data.key | trim))) }}
{{- fail (printf "the key in the Secret '%s' is not 64 hexadecimal digits: create one with `openssl rand -hex 32`" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{- range $current.spec.template.spec.volumes }}
{{- if eq .name "master-key" }}
{{- $name := .secret.secretName }}
{{- if not $encryption.existingSecret }}
{{- fail (printf "encryption cannot be turned off: set encryption.existingSecret=%s" $name) }}
{{- else if not (has $name (list $encryption.existingSecret $encryption.previousSecret)) }}
{{- fail (printf "the data is encrypted with the key in the Secret '%s': to change the key, also set encryption.previousSecret=%[1]s" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
