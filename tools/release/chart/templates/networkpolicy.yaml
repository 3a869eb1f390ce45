{{- include "shardd.addDefaults" . -}}
{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shardd.name" . | quote }}
  labels: {{ include "shardd.labels" . }}
spec:
  podSelector:
    matchLabels: {{ include "shardd.selector" . }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ include "shardd.selector" . }}
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ include "shardd.name" . }}-init}
      ports: [{port: 7400}]
    {{- /* A rule with an empty "from" would admit everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports: [{port: 7400}{{ if $.Values.etcd.enabled }}, {port: 2379}{{ end }}]
    {{- end }}
    {{- with .Values.networkPolicy.httpClients }}
    - from: {{- toYaml . | nindent 8 }}
      ports: [{port: 7410}]
    {{- end }}
{{- end }}
