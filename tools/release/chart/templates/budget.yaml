{{- include "shardd.addDefaults" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "shardd.name" . | quote }}
  labels: {{ include "shardd.labels" . }}
spec: # a shard is available while a majority of its replicas are up
  maxUnavailable: 1
  # A pod that is not ready may still be part of a majority, so unhealthyPodEvictionPolicy must not be AlwaysAllow.
  selector:
    matchLabels: {{ include "shardd.selector" . }}
