{{- include "shardd.addDefaults" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shardd.name" . }}-client
  labels: {{ include "shardd.labels" . }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec: # routes clients to nodes that are ready
  type: {{ .Values.service.type }}
  selector: {{ include "shardd.selector" . }}
  ports:
    - {name: grpc, port: 7400}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
