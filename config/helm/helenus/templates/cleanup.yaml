{{- /*
A failed hook Job remains for its log, and Helm does not uninstall hooks. So each is replaced with
a Job that needs no pod, and is then deleted. So is the first install's Job, which Helm
overlooks if the last revision has failed and does not contain it.

Tools that render without seeing the cluster, such as Argo CD, would keep only one Job of each
name. The lookup finds a ConfigMap that every namespace has.
*/}}
{{- if lookup "v1" "ConfigMap" .Release.Namespace "kube-root-ca.crt" }}
{{- $name := include "helenus.name" . }}
{{- $jobs := list (print $name "-settings") (print $name "-check") (print $name "-scaledown") }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if regexMatch (printf "^%s-init-[0-9a-f]{5}$" $name) .metadata.name }}
{{- $jobs = append $jobs .metadata.name }}
{{- end }}
{{- end }}
{{- range $job := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  labels:
    {{- include "helenus.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: post-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  completions: 0
  template:
    {{- include "helenus.jobTemplate" $ | nindent 4 }}
{{- end }}
{{- end }}
