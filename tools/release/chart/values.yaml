# A value that you leave empty means "none". If the chart cannot do without it, as with replicas or readinessProbe, it keeps its default.

# Name of the StatefulSet and of its headless Service. The default is the name of the Helm release.
fullnameOverride: ""

# Number of nodes. Three survive the loss of one. If you lower it, Helm first empties the last nodes. Once their pods have
# stopped, it deletes their volumes and removes them. It refuses if the other nodes cannot take their replicas.
replicas: 3

image:
  repository: shardd
  tag: "" # the default is the version of the chart
  pullPolicy: "" # Always, IfNotPresent or Never; the default is that of Kubernetes
  pullSecrets: [] # names of Secrets

upgrade:
  # Change only the last pod. The others keep their image and settings, even if they restart, until you turn this off.
  canary: false
  # Never finalize an upgrade automatically, so that "helm rollback" keeps working. Changing this restarts the pods.
  hold: false

# The volume of each node. Kubernetes rejects a change to size or className after the installation.
storage:
  size: 20Gi
  className: "" # the default is the cluster's default class
  # Secret whose key "store.keys" is the key file that encrypts the volumes. Restart the pods after the Secret changes.
  # Backups then need backup.keySecret, or settings.backup-key-file set to none.
  keySecret: ""

# The node sizes its caches from the memory limit.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

spread:
  # required: at most one node per machine. preferred: nodes may share a machine, which suits a trial.
  machines: required
  # required: a pod waits rather than make the zones uneven. preferred: it starts anyway.
  zones: preferred
  # Tell each node its zone, so that the replicas of a shard go to different zones even with more than three nodes.
  # The nodes then start only if their pods have the label topology.kubernetes.io/zone, which Kubernetes adds from version 1.35 on.
  zoneLabel: false

nodeSelector: {}
tolerations: []
# These rules are added to the one from spread.machines. The Job gets only nodeAffinity.
affinity: {}
priorityClassName: ""

commonLabels: {} # of all objects and pods, but not of the volumes
podLabels: {} # of the pods of the nodes and of the Job
podAnnotations: {} # of the pods of the nodes

serviceAccountName: "" # of the nodes, for example for a role that may use S3
serviceAccount:
  create: false # its name is serviceAccountName, or else that of the StatefulSet
  annotations: {}
  automountToken: false # Shardd does not call the Kubernetes API, but an injected sidecar may

# Of the nodes and of the Job. Your fields are merged with these, and null removes one.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# These are merged in the same way. The node serves both paths without TLS, even when it has certificates.
startupProbe: # crash recovery can be slow, and a restart would only start it over
  httpGet: {path: /livez, port: http}
  periodSeconds: 5
  timeoutSeconds: 4
  failureThreshold: 720
livenessProbe: # fails while the disk hangs
  httpGet: {path: /livez, port: http}
  periodSeconds: 10
  timeoutSeconds: 4
  failureThreshold: 18
readinessProbe: # fails until the node's replicas have caught up
  httpGet: {path: /readyz, port: http}
  periodSeconds: 5
  timeoutSeconds: 4
  failureThreshold: 2

# Added to the pods of the nodes, in the form of Kubernetes' env, envFrom, volumes and volumeMounts.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
# The source of the volume at /tmp, such as {emptyDir: {sizeLimit: 10Gi}}. By default, /tmp is a directory in the node's volume.
tmpVolume: {}

# A PodMonitor for the Prometheus Operator.
podMonitor:
  enabled: false
  labels: {} # by which your Prometheus selects it
  interval: 15s
  tlsSecret: "" # with TLS: Secret with tls.crt and tls.key of a client, which needs no grants; with tls.issuer but no tls.caBundle, also ca.crt

# A NetworkPolicy for connections to the nodes. It always admits the nodes and the Job. Both lists have the form of a rule's "from",
# but an empty list admits nobody else.
networkPolicy:
  enabled: false
  clients: [{podSelector: {}}] # may reach the gRPC port and the etcd port; the default is all pods of the namespace
  httpClients: [] # may reach the HTTP port, which has the metrics and the console

# The Service NAME-client, which routes to the nodes that are ready.
service:
  type: ClusterIP
  annotations: {}

# Further node settings, by the names that `shardd config dump` prints, such as {log-format: json, cache: 1GiB}.
settings: {}

# The chart needs either issuer or secret. To run without TLS, set settings.tls-mode to "off" instead. Anyone who can reach the pods
# then has full access.
tls:
  # The cert-manager issuer from which its csi-driver gets a certificate for each pod. Setting it turns TLS on.
  issuer: ""
  issuerKind: Issuer # or ClusterIssuer, or the kind of an external issuer
  issuerGroup: cert-manager.io # or the API group of an external issuer
  # With an issuer: the id of the cluster, in quotes. Create one with `openssl rand -hex 16`, or take it from `shardctl status`.
  clusterID: ""
  # With an issuer: DNS names and IP addresses for the certificates, beside the names of the pod and of the Service. A name may
  # contain $(POD_NAME).
  hosts: []
  # With an issuer: ConfigMap whose key "ca.crt" has all trusted CAs. The default is to trust only the issuer's present CA.
  caBundle: ""
  # With an issuer: further volume attributes of the csi-driver, without their prefix, such as {common-name: "${POD_NAME}"}.
  attributes: {}

  # Instead of an issuer, you can create the certificates yourself.
  # Secret with ca.crt, and with POD.crt and POD.key for each pod, such as shardd-0.crt. Setting it turns TLS on.
  secret: ""
  # Secret with tls.crt and tls.key of an admin. The Job that creates the cluster uses it, and so does shardctl in the pods.
  adminSecret: ""

etcd:
  # Serve etcd's API at port 2379.
  enabled: false
  # The keyspace that the port serves. If empty, the host name or the credentials of a caller choose the keyspace.
  keyspace: default
  # Create that keyspace at the installation. An upgrade never creates it. Turn this off if you will import or restore it.
  createKeyspace: true
  # HOST:PORT of a node in etcd's member list, which may contain $(POD_NAME). The default is the pod's name in the cluster's DNS.
  advertise: ""

backup:
  # Where the scheduled backups go: s3://BUCKET/PATH, or the name of a directory in the volume below. Setting it turns them on.
  url: ""
  cron: "@daily" # in UTC
  incremental: false
  continuous: false # also copy all changes, so that any time since the oldest backup can be restored
  # Limits of the schedule, as --keep and --keep-for of "shardctl backup schedule set". Without either, a new schedule keeps
  # all backups of the last seven days, and at least the newest seven. An existing schedule keeps a limit that is not set here.
  keep: 0 # number of backups
  keepFor: "" # such as 30d
  # Existing PersistentVolumeClaim for backups to a directory. It must be ReadWriteMany, and writable for user 65532.
  claim: ""
  s3:
    endpoint: "" # https://HOST[:PORT]
    region: ""
    credentialsSecret: "" # Secret whose key "credentials" is an AWS credentials file
    caSecret: "" # Secret with ca.crt, if a private CA has signed the certificate of the service
  # Secret whose key "backup.keys" is the key file. Setting it encrypts all new backups.
  keySecret: ""
