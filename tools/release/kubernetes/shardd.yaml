# A Shardd cluster of three nodes:
#
#   kubectl apply -f shardd-0.2.0-kubernetes.yaml
#   kubectl exec shardd-0 -- shardctl health --wait --timeout 2m
#
# Programs in Kubernetes reach it at shardd-client.NAMESPACE.svc:7400. The image is built from shardd-0.2.0-image.tar.gz; put the
# registry to which you push it before its name.
#
# Without certificates, anyone who can reach the pods has full access.
apiVersion: v1
kind: Service
metadata:
  name: shardd
  labels: {app.kubernetes.io/name: shardd}
spec: # gives each node a DNS name
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before they are ready
  selector: {app.kubernetes.io/name: shardd}
  ports:
    - {name: grpc, port: 7400}
    - {name: http, port: 7410}
---
apiVersion: v1
kind: Service
metadata:
  name: shardd-client
  labels: {app.kubernetes.io/name: shardd}
spec: # routes clients to nodes that are ready
  selector: {app.kubernetes.io/name: shardd}
  ports:
    - {name: grpc, port: 7400}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shardd
  labels: {app.kubernetes.io/name: shardd}
spec: # a shard is available while a majority of its replicas are up
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shardd}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shardd
  labels: {app.kubernetes.io/name: shardd}
spec:
  serviceName: shardd
  replicas: 3
  podManagementPolicy: Parallel # no node becomes ready until all nodes have started and formed the cluster
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: shardd}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shardd}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true # as PID 1, a crashing node would exit with code 2, which means a bad setting
      terminationGracePeriodSeconds: 60 # more than --stop-timeout
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # One node per machine. To try the cluster on a single machine, use a preferred rule instead, or remove this
          # rule.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: shardd}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: shardd}
      containers:
        - name: shardd
          image: shardd:0.2.0
          args:
            - start
            - --name=$(POD_NAME)
            - --data-dir=/data
            - --listen=0.0.0.0:7400
            - --advertise=$(POD_NAME).shardd.$(POD_NAMESPACE).svc:7400
            # Without TLS, only callers in the pod get data here. If the pod has a proxy, add --http-data=off.
            - --http=0.0.0.0:7410
            # Used by nodes that are added later, and by a node that has lost its volume.
            - --join=shardd-0.shardd:7400,shardd-1.shardd:7400
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7410}
          # The node serves these two paths without TLS, even when it has certificates.
          startupProbe: # crash recovery can be slow, and a restart would only start it over
            httpGet: {path: /livez, port: http}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe: # fails while the disk hangs
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            failureThreshold: 18
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            failureThreshold: 2
          resources: # the node sizes its caches from the memory limit
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: shardd-init
  labels: {app.kubernetes.io/name: shardd-init}
spec: # creates the cluster; changes nothing if the cluster exists
  backoffLimit: 30
  ttlSecondsAfterFinished: 300 # a Job's image is immutable, so a leftover Job would break applying the next release
  template:
    metadata:
      labels: {app.kubernetes.io/name: shardd-init}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: init
          image: shardd:0.2.0
          command: [/usr/bin/shardctl]
          args: [init, --timeout=1m, "shardd-0.shardd:7400", "shardd-1.shardd:7400", "shardd-2.shardd:7400"]
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
