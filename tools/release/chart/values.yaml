# Name of the StatefulSet and of its headless Service. The default is the name of the Helm release.
fullnameOverride: ""

# Number of nodes. Three survive the loss of one. Decommission a node before you lower this number.
replicas: 3

image:
  repository: shardd
  tag: "" # the default is the version of the chart
  pullSecrets: [] # names of Secrets

# The volume of each node. Kubernetes rejects a change to these values after the installation.
storage:
  size: 20Gi
  className: "" # the default is the cluster's default class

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
podAnnotations: {}
serviceAccountName: "" # of the nodes, for example for a role that may use S3

# The Service NAME-client, which routes to the nodes that are ready.
service:
  type: ClusterIP
  annotations: {}

# Further node settings, by the names that `shardd config dump` prints, such as {log-format: json, cache: 1GiB}.
settings: {}

# Without TLS, anyone who can reach the pods has full access.
tls:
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
  keep: 7 # number of backups
  # Existing PersistentVolumeClaim for backups to a directory. It must be ReadWriteMany, and writable for user 65532.
  claim: ""
  s3:
    endpoint: "" # https://HOST[:PORT]
    region: ""
    credentialsSecret: "" # Secret whose key "credentials" is an AWS credentials file
    caSecret: "" # Secret with ca.crt, if a private CA has signed the certificate of the service
  # Secret whose key "backup.keys" is the key file. Setting it encrypts all new backups.
  keySecret: ""
