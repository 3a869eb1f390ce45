{{- include "shardd.check" . }}
{{- $labels := include "shardd.labels" . }}
{{- $files := include "shardd.files" . | trim -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "shardd.name" . | quote }}
  labels: {{ $labels }}
spec:
  serviceName: {{ include "shardd.name" . | quote }}
  replicas: {{ int .Values.replicas }}
  podManagementPolicy: Parallel # no node becomes ready until all nodes have started and formed the cluster
  minReadySeconds: 10
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "shardd.pod" . | nindent 6 }}
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      shareProcessNamespace: true # as PID 1, a crashing node would exit with code 2, which means a bad setting
      terminationGracePeriodSeconds: 60 # more than --stop-timeout
      affinity:
        podAntiAffinity:
          {{- if eq .Values.spread.machines "required" }}
          # One node per machine. To try the cluster on a single machine, use a preferred rule instead, or remove this rule.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $labels }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{ $labels }}
      containers:
        - name: shardd
          image: {{ include "shardd.image" . }}
          args: {{- include "shardd.args" . | nindent 12 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            {{- if .Values.spread.zoneLabel }}
            - name: POD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- if .Values.tls.secret }}
            {{- include "shardd.adminEnv" . | nindent 12 }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: http, containerPort: 7410}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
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
            {{- toYaml .Values.resources | nindent 12 }}
          {{- include "shardd.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if $files }}
            - {name: secrets, mountPath: /etc/shardd, readOnly: true}
            {{- end }}
            {{- if .Values.backup.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
      {{- if or $files .Values.backup.claim }}
      volumes:
        {{- with $files }}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources: {{- nindent 14 . }}
        {{- end }}
        {{- with .Values.backup.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: {requests: {storage: {{ quote .Values.storage.size }}}}
