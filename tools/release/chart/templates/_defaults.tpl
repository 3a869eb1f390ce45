{{/*
A value can be missing for two reasons. Helm removes one that the user has left empty, as in "podAnnotations:". And "helm upgrade
--reuse-values" takes the defaults of the installed chart, and ignores values.yaml. So each template first fills in what is missing.
Tests compare these tables with values.yaml.
*/}}
{{- define "shardd.addDefaults" }}
{{- if not (pick .Values "podSecurityContext" "tmpVolume" "extraEnvFrom" "serviceAccount") }}
  {{- fail "the values lack most of the chart's defaults, so the pods would lose their probes and security settings: upgrade with --reset-then-reuse-values" }}
{{- end }}
{{- if not (get .Values "readinessProbe") }}
  {{- /* Without it, an upgrade would stop a node before the last one has caught up. */}}
  {{- $_ := set .Values "readinessProbe" (mustFromJson `{"httpGet": {"path": "/readyz", "port": "http"}, "periodSeconds": 5, "timeoutSeconds": 4, "failureThreshold": 2}`) }}
{{- end }}

{{- /* An empty value means "none" where the chart can do without, and otherwise the default. */}}
{{- $empty := mustFromJson `{
  "fullnameOverride": "", "replicas": 3, "image": {"repository": "shardd", "tag": "", "pullPolicy": "", "pullSecrets": []},
  "upgrade": {"canary": false, "hold": false},
  "storage": {"size": "20Gi", "className": "", "keySecret": ""}, "resources": {},
  "spread": {"machines": "required", "zones": "preferred", "zoneLabel": false},
  "nodeSelector": {}, "tolerations": [], "affinity": {}, "priorityClassName": "", "commonLabels": {}, "podLabels": {}, "podAnnotations": {},
  "serviceAccountName": "", "serviceAccount": {"create": false, "annotations": {}, "automountToken": false},
  "podSecurityContext": {}, "securityContext": {},
  "extraEnv": [], "extraEnvFrom": [], "extraVolumes": [], "extraVolumeMounts": [], "tmpVolume": {},
  "podMonitor": {"enabled": false, "labels": {}, "interval": "15s", "tlsSecret": ""},
  "networkPolicy": {"enabled": false, "clients": [], "httpClients": []},
  "service": {"type": "ClusterIP", "annotations": {}}, "settings": {},
  "tls": {"issuer": "", "issuerKind": "Issuer", "issuerGroup": "cert-manager.io", "clusterID": "", "hosts": [], "caBundle": "",
    "attributes": {}, "secret": "", "adminSecret": ""},
  "etcd": {"enabled": false, "keyspace": "", "createKeyspace": false, "advertise": ""},
  "backup": {"url": "", "cron": "@daily", "incremental": false, "continuous": false, "keep": 0, "keepFor": "", "claim": "", "keySecret": "",
    "s3": {"endpoint": "", "region": "", "credentialsSecret": "", "caSecret": ""}}
}` }}
{{- include "shardd.fill" (list .Values $empty) }}
{{- range $name, $value := .Values.settings }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $.Values.settings $name }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes a list of two maps, and copies from the second what is missing or null in the first. Unlike merge, it keeps false and 0. */}}
{{- define "shardd.fill" }}
{{- $values := first . }}
{{- range $name, $default := last . }}
  {{- if kindIs "invalid" (index $values $name) }}
    {{- $_ := set $values $name $default }}
  {{- else if kindIs "map" $default }}
    {{- include "shardd.fill" (list (get $values $name) $default) }}
  {{- end }}
{{- end }}
{{- end }}
