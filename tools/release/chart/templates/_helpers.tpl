{{/*
The release program renders these templates without Helm, for the plain manifests and for its tests. They may therefore use only
Sprig's functions, include and toYaml, and only the fields of .Release and .Chart that chart.go provides.
*/}}

{{- define "shardd.name" -}}
{{ .Values.fullnameOverride | default .Release.Name }}
{{- end }}

{{/* These labels are also the selector, which Kubernetes does not allow to change. */}}
{{- define "shardd.labels" -}}
{app.kubernetes.io/name: {{ include "shardd.name" . | quote }}}
{{- end }}

{{- define "shardd.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The fields that the pods of the nodes and of the Job have in common. */}}
{{- define "shardd.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "shardd.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* The admin's certificate, as a source of the volume at /etc/shardd, and the variables that make shardctl use it. */}}
{{- define "shardd.adminFiles" -}}
- secret:
    name: {{ quote .Values.tls.adminSecret }}
    items: [{key: tls.crt, path: admin/tls.crt}, {key: tls.key, path: admin/tls.key}]
{{- end }}

{{- define "shardd.adminEnv" -}}
- {name: SHARDCTL_TLS_CA, value: /etc/shardd/ca.crt}
- {name: SHARDCTL_TLS_CERT, value: /etc/shardd/admin/tls.crt}
- {name: SHARDCTL_TLS_KEY, value: /etc/shardd/admin/tls.key}
{{- end }}
