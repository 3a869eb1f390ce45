{{- include "shardd.addDefaults" . -}}
{{- /*
Hooks that take nodes out of the cluster before their pods go. If the Job fails, Helm leaves the StatefulSet alone.

Only an upgrade that lowers replicas runs the Job, so other upgrades and all rollbacks work while the cluster is down. Without access to
Kubernetes, as in "helm template", lookup returns nothing, and there are no hooks.
*/}}
{{- $name := include "shardd.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int }}
{{- $shrinks := gt $running $replicas }}
{{- if and $shrinks .Release.IsInstall }}
  {{- fail (printf "replicas is %d, but %d pods run, and an installation cannot remove nodes: keep replicas at %[2]d for now, or first remove the nodes yourself and run kubectl scale" $replicas $running) }}
{{- end }}

{{- if $shrinks }}
{{- /* The NetworkPolicy admits pods with this label. */}}
{{- $own := dict "app.kubernetes.io/name" (print $name "-init") }}
{{- $args := list "nodes" "shrink" $name (toString $replicas) (print "--endpoints=" (include "shardd.founders" .)) -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-shrink
  labels: {{ merge (dict) $own .Values.commonLabels | toJson }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600 # Helm does not delete a failed hook when it uninstalls the release
  template:
    metadata:
      labels: {{ merge (dict) $own .Values.podLabels .Values.commonLabels | toJson }}
    spec:
      restartPolicy: Never
      {{- include "shardd.jobPod" . | nindent 6 }}
      containers:
        {{- include "shardd.shardctl" (dict "root" $ "name" "shrink" "args" $args) | nindent 8 }}

{{- /*
No node can start on the volume of a removed one, so it would block the next increase of replicas. Helm deletes an object that has the
name of a hook, and later the hook itself. The StatefulSet's retention policy could delete the claims too, but it would also do so
after "kubectl scale", when they still hold data.
*/}}
{{- range untilStep $replicas $running 1 }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data-{{ $name }}-{{ . }}
  annotations:
    helm.sh/hook: post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec: # matches no volume
  accessModes: [ReadWriteOnce]
  storageClassName: shardd-none
  resources: {requests: {storage: {{ quote $.Values.storage.size }}}}
{{- end }}
{{- end }}
