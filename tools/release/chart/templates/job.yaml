{{- include "shardd.addDefaults" . -}}
{{- /*
The Job is not a hook, because "helm install --wait" runs hooks only once the pods are ready, and they become ready only once the Job
has run. Its pod template is immutable, so each upgrade gets a Job with a new name. The image has no shell, so each command has a
container of its own. All commands are idempotent, and Kubernetes repeats those that fail.
*/}}
{{- $name := include "shardd.name" . }}
{{- $own := dict "app.kubernetes.io/name" (print $name "-init") }}

{{- $founders := include "shardd.founders" . | splitList "," }}
{{- $init := concat (list "init" "--timeout=1m") $founders }}
{{- $connect := list "--timeout=1m" (print "--endpoints=" (join "," $founders)) }}

{{- /* These commands run side by side after init. */}}
{{- $commands := dict }}
{{- with .Values.etcd }}
  {{- /* An upgrade must not replace a deleted keyspace by an empty one, and "create" fails once the limits have been changed. */}}
  {{- if and .enabled .keyspace .createKeyspace $.Release.IsInstall }}
    {{- $_ := set $commands "keyspace" (concat (list "keyspace" "create" .keyspace) $connect) }}
  {{- end }}
{{- end }}
{{- with .Values.backup }}
  {{- if .url }}
    {{- /* A schedule keeps what the command does not name, so a value that is false needs its flag too. */}}
    {{- $args := list "backup" "schedule" "set" $name .url (print "--cron=" .cron) }}
    {{- if .keep }}
      {{- $args = append $args (print "--keep=" (int .keep)) }}
    {{- end }}
    {{- if .keepFor }}
      {{- $args = append $args (print "--keep-for=" .keepFor) }}
    {{- end }}
    {{- $args = append $args (print "--incremental=" (not (not .incremental))) }}
    {{- $args = append $args (print "--continuous=" (not (not .continuous))) }}
    {{- $_ := set $commands "backup" (concat $args $connect) }}
  {{- end }}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "shardd.initJob" . }}
  labels: {{ merge (dict) $own .Values.commonLabels | toJson }}
spec: # creates the cluster, unless it exists
  backoffLimit: 30
  ttlSecondsAfterFinished: 300 # a Job's image is immutable, so a leftover Job would break applying the next release
  template:
    metadata:
      labels: {{ merge (dict) $own .Values.podLabels .Values.commonLabels | toJson }}
    spec:
      restartPolicy: OnFailure
      {{- include "shardd.jobPod" . | nindent 6 }}
      {{ if $commands }}initContainers{{ else }}containers{{ end }}:
        {{- include "shardd.shardctl" (dict "root" $ "name" "init" "args" $init) | nindent 8 }}
      {{- with $commands }}
      containers:
        {{- range $container, $args := . }}
        {{- include "shardd.shardctl" (dict "root" $ "name" $container "args" $args) | nindent 8 }}
        {{- end }}
      {{- end }}
