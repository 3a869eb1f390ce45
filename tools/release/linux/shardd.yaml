# Settings of this node. After a change, run `systemctl restart shardd`.
# `shardd config dump --config /etc/shardd/shardd.yaml` lists and explains all settings.
# `shardd config check --config /etc/shardd/shardd.yaml` checks this file.

data-dir: /var/lib/shardd

# The address that serves clients and other nodes. In a cluster of several machines, the others must be able to reach it:
#   listen: 10.0.0.1:7400
# Any address beyond loopback needs the certificates below.
listen: 127.0.0.1:7400

# The address that other nodes and clients should use, if it differs from listen (0.0.0.0, NAT):
#   advertise: db1.example.com:7400

# The address that serves /metrics, /livez, /readyz, the web console and the HTTP API for data:
http: 127.0.0.1:7410

# The HTTP API for data is off, so that a proxy on this machine that forwards metrics cannot read or write keys. With auto, it
# serves callers that have a certificate or a token, and without TLS all callers on this machine.
http-data: off

# Nodes of the cluster to join. Without this setting, a new node waits for `shardctl init`.
#   join: 10.0.0.1:7400,10.0.0.2:7400

# Labels that describe this node's location, for placement rules:
#   labels: zone=a,rack=3

# Certificates, readable by the user shardd (`shardctl certs` makes them):
#   tls-ca: /etc/shardd/ca.crt
#   tls-cert: /etc/shardd/node.crt
#   tls-key: /etc/shardd/node.key
# Or, to give full access to anyone who can reach the node:
#   tls-mode: off

# How long a stopping node may take to transfer its leaderships:
#   stop-timeout: 10s
