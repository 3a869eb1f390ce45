{{- include "shardd.addDefaults" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shardd.name" . | quote }}
  labels: {{ include "shardd.labels" . }}
spec: # gives each node a DNS name
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before they are ready
  selector: {{ include "shardd.selector" . }}
  ports:
    - {name: grpc, port: 7400}
    - {name: http, port: 7410}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379}
    {{- end }}
