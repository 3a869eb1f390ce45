fullnameOverride: ""
replicas: 3
image:
  repository: shardd
  tag: ""
  pullSecrets: []
storage:
  size: 20Gi
  className: ""
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}
spread:
  machines: required
  zones: preferred
  zoneLabel: false
nodeSelector: {}
tolerations: []
podAnnotations: {}
serviceAccountName: ""
service:
  type: ClusterIP
  annotations: {}
settings: {}
tls:
  secret: ""
  adminSecret: ""
etcd:
  enabled: false
  keyspace: default
  createKeyspace: true
  advertise: ""
backup:
  url: ""
  cron: "@daily"
  incremental: false
  continuous: false
  keep: 7
  claim: ""
  s3:
    endpoint: ""
    region: ""
    credentialsSecret: ""
    caSecret: ""
  keySecret: ""
