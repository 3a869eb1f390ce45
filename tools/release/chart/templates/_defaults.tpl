{{/*
"helm upgrade --reuse-values" takes the defaults of the installed chart, and ignores values.yaml. So each template first adds the
defaults that chart 0.3.0 lacks. A test compares them with values.yaml.
*/}}
{{- define "shardd.addDefaults" }}
{{- if not (and (hasKey .Values "tmpVolume") (hasKey .Values "extraEnvFrom") (hasKey .Values "serviceAccount")) }}
  {{- $later := mustFromJson `{
    "image": {"pullPolicy": ""}, "affinity": {}, "priorityClassName": "", "commonLabels": {}, "podLabels": {},
    "serviceAccount": {"create": false, "annotations": {}, "automountToken": false},
    "podSecurityContext": {"runAsNonRoot": true, "runAsUser": 65532, "runAsGroup": 65532, "fsGroup": 65532,
      "fsGroupChangePolicy": "OnRootMismatch", "seccompProfile": {"type": "RuntimeDefault"}},
    "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}},
    "startupProbe": {"httpGet": {"path": "/livez", "port": "http"}, "periodSeconds": 5, "timeoutSeconds": 4, "failureThreshold": 720},
    "livenessProbe": {"httpGet": {"path": "/livez", "port": "http"}, "periodSeconds": 10, "timeoutSeconds": 4, "failureThreshold": 18},
    "readinessProbe": {"httpGet": {"path": "/readyz", "port": "http"}, "periodSeconds": 5, "timeoutSeconds": 4, "failureThreshold": 2},
    "extraEnv": [], "extraEnvFrom": [], "extraVolumes": [], "extraVolumeMounts": [], "tmpVolume": {},
    "podMonitor": {"enabled": false, "labels": {}, "interval": "15s", "tlsSecret": ""},
    "networkPolicy": {"enabled": false, "clients": [{"podSelector": {}}], "httpClients": []}
  }` }}
  {{- range $name, $value := mustMergeOverwrite $later .Values }}
    {{- $_ := set $.Values $name $value }}
  {{- end }}
{{- end }}
{{- end }}
