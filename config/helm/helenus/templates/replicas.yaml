{{- /*
Refuses to reinstall with fewer pods than the cluster has members, which would leave some down.

The claims alone cannot tell, because those of decommissioned pods remain. So this ConfigMap
outlasts an uninstall. Being no hook, it changes only once a scale-down has succeeded.
*/}}
{{- $name := include "helenus.name" . }}
{{- $replicas := int .Values.replicas }}
{{- if not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $claimed := 0 }}
{{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
{{- if regexMatch (printf "^data-%s-[0-9]+$" $name) .metadata.name }}
{{- $claimed = splitList "-" .metadata.name | last | add1 | max $claimed }}
{{- end }}
{{- end }}
{{- $record := lookup "v1" "ConfigMap" .Release.Namespace (print $name "-replicas") }}
{{- $needed := dig "data" "replicas" $claimed $record | int }}
{{- if and $claimed (lt $replicas $needed) }}
{{- fail (printf "the claims data-%s-* belong to a cluster of %d pods, and `replicas` is %d: use `--set replicas=%d`, and scale down afterwards. To discard that cluster's data instead, delete its claims" $name $needed $replicas $needed) }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-replicas
  labels:
    {{- include "helenus.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  replicas: {{ $replicas | quote }}
