# A cluster of three nodes on one machine:
#
#   docker compose up -d
#   docker compose exec n1 shardctl status
#
# The ports are only reachable locally. `docker compose down` keeps the data, `docker compose down --volumes` removes it.
name: shardd

x-node: &node
  image: shardd:0.0.0-dev
  build: .
  # The nodes have no certificates, so whoever reaches them has full access. Publish their ports only on 127.0.0.1.
  # If you give them certificates, set this variable to require.
  environment: {SHARDD_TLS_MODE: "off"}
  restart: unless-stopped
  init: true # as PID 1, a crashing node would exit with code 2, which means a bad setting
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {nofile: 1048576}

services: # with --join, a node that has lost its volume returns as a new node
  n1:
    <<: *node
    command: [start, --advertise=n1:7400, "--join=n2:7400,n3:7400"]
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7410:7410"]
    volumes: ["n1:/data", /tmp, /.config]
  n2:
    <<: *node
    command: [start, --advertise=n2:7400, "--join=n1:7400,n3:7400"]
    volumes: ["n2:/data", /tmp, /.config]
  n3:
    <<: *node
    command: [start, --advertise=n3:7400, "--join=n1:7400,n2:7400"]
    volumes: ["n3:/data", /tmp, /.config]
  init: # creates the cluster and exits; running it again changes nothing
    image: shardd:0.0.0-dev
    entrypoint: [/usr/bin/shardctl]
    command: [init, "n1:7400", "n2:7400", "n3:7400"]
    restart: on-failure
    depends_on: [n1, n2, n3]

volumes: {n1: , n2: , n3: }
