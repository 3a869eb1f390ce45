{{/* Rejects values that are out of range or contradict each other. The schema of a released chart rejects unknown names and wrong types. */}}
{{- define "shardd.check" }}
{{- $name := include "shardd.name" . }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name a StatefulSet and a Service: set fullnameOverride to at most 52 lower-case letters, digits and hyphens that begin with a letter" $name) }}
{{- end }}
{{- if lt (int .Values.replicas) 1 }}
  {{- fail "replicas must be at least 1" }}
{{- end }}
{{- range $key, $value := pick .Values.spread "machines" "zones" }}
  {{- if not (has $value (list "required" "preferred")) }}
    {{- fail (printf "spread.%s is %q: give required or preferred" $key $value) }}
  {{- end }}
{{- end }}

{{- if not (has .Values.image.pullPolicy (list "" "Always" "IfNotPresent" "Never")) }}
  {{- fail (printf "image.pullPolicy is %q: give Always, IfNotPresent or Never" .Values.image.pullPolicy) }}
{{- end }}
{{- range $key, $labels := pick .Values "commonLabels" "podLabels" }}
  {{- if hasKey $labels "app.kubernetes.io/name" }}
    {{- fail (printf "%s has app.kubernetes.io/name, by which the chart selects its pods: set fullnameOverride instead" $key) }}
  {{- end }}
{{- end }}
{{- if and .Values.serviceAccount.annotations (not .Values.serviceAccount.create) }}
  {{- fail "serviceAccount.annotations has no effect on an existing account: set serviceAccount.create to true" }}
{{- end }}

{{- range $key, $probe := pick .Values "startupProbe" "livenessProbe" }}
  {{- if contains "/readyz" (toJson $probe) }}
    {{- fail (printf "%s asks /readyz, so Kubernetes would restart a node that is catching up: use /livez" $key) }}
  {{- end }}
{{- end }}

{{- range .Values.extraVolumes }}
  {{- if has .name (list "data" "tmp" "secrets" "backups" "shardd-tls" "shardd-ca") }}
    {{- fail (printf "extraVolumes has the name %s, which the chart uses itself: choose another name" .name) }}
  {{- end }}
{{- end }}
{{- range .Values.extraVolumeMounts }}
  {{- if has (clean .mountPath) (list "/data" "/tmp") }}
    {{- fail (printf "extraVolumeMounts has the path %s, which the chart mounts itself: set storage or tmpVolume instead" .mountPath) }}
  {{- end }}
{{- end }}

{{- if .Values.podMonitor.enabled }}
  {{- if ne (empty (or .Values.tls.secret .Values.tls.issuer)) (empty .Values.podMonitor.tlsSecret) }}
    {{- fail "Prometheus needs a certificate if the nodes use TLS, and only then: set both podMonitor.tlsSecret and tls.secret or tls.issuer, or neither" }}
  {{- end }}
  {{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.httpClients) }}
    {{- fail "the NetworkPolicy would keep Prometheus from the metrics: add its pods to networkPolicy.httpClients" }}
  {{- end }}
{{- end }}

{{- with .Values.tls }}
  {{- if not .issuer }}
    {{- if or .clusterID .hosts .caBundle .attributes }}
      {{- fail "tls.clusterID, tls.hosts, tls.caBundle and tls.attributes have no effect without an issuer: set tls.issuer" }}
    {{- end }}
  {{- else if or .secret .adminSecret }}
    {{- fail "tls.issuer replaces tls.secret and tls.adminSecret: clear those" }}
  {{- else if not (regexMatch "^[0-9a-f]{32}$" (toString .clusterID)) }}
    {{- fail "tls.clusterID must have 32 lower-case hex digits: create them with `openssl rand -hex 16`, or for a running cluster take them from `shardctl status`" }}
  {{- else if and (eq .issuerGroup "cert-manager.io") (not (has .issuerKind (list "Issuer" "ClusterIssuer"))) }}
    {{- fail (printf "tls.issuerKind is %q: give Issuer or ClusterIssuer, or set tls.issuerGroup to the API group of an external issuer" .issuerKind) }}
  {{- end }}
  {{- range .hosts }}
    {{- $host := regexReplaceAll `\$(\(POD_NAME(SPACE)?\)|\{[A-Z_]+\})` (toString .) "a" }}
    {{- if not (regexMatch `^((\*\.)?[\w.-]+|[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*)$` $host) }}
      {{- fail (printf "tls.hosts has %q: give a DNS name or an IP address, without a scheme, a port or brackets" .) }}
    {{- end }}
  {{- end }}
  {{- range $name, $_ := .attributes }}
    {{- if contains "/" $name }}
      {{- fail (printf "tls.attributes has %s: give the name without its prefix, such as common-name" $name) }}
    {{- else if regexMatch "^issuer-|-sans$|^dns-names$|-file$|^is-ca$" $name }}
      {{- fail (printf "the chart decides the attribute %s itself: remove it from tls.attributes" $name) }}
    {{- end }}
  {{- end }}
  {{- if ne (empty .secret) (empty .adminSecret) }}
    {{- fail "tls.secret and tls.adminSecret are needed together: the first has the certificates of the nodes, and the second that of an admin" }}
  {{- end }}
{{- end }}

{{- /* A node would refuse these too, but only after its pod has been restarted. Certificates may also come from extraEnv. */}}
{{- $mode := get .Values.settings "tls-mode" | toString | lower }}
{{- $hasCertificates := or .Values.tls.secret .Values.tls.issuer (get .Values.settings "tls-cert") }}
{{- if and (not $hasCertificates) (has $mode (list "" "auto")) }}
  {{- fail "the nodes have no certificates, so anyone who can reach the pods would have full access: set tls.issuer or tls.secret (docs/howto/helm.md); if the cluster already has TLS, pass its values again; to run without TLS, add --set settings.tls-mode=off" }}
{{- else if and $hasCertificates (has $mode (list "off" "false")) }}
  {{- fail "settings.tls-mode is off, so the nodes would ignore their certificates: set it to require, or to accept while a running cluster moves to TLS" }}
{{- end }}

{{- $settings := .Values.settings }}
{{- $backsUp := or .Values.backup.claim .Values.backup.s3.endpoint (get $settings "backup-dir") (get $settings "backup-s3-endpoint") }}
{{- if and .Values.storage.keySecret $backsUp (not (or .Values.backup.keySecret (get $settings "backup-key-file"))) }}
  {{- fail "storage.keySecret encrypts the volumes, but backups would have their rows in clear text: set backup.keySecret, or allow clear backups with --set settings.backup-key-file=none" }}
{{- end }}

{{- with .Values.etcd }}
  {{- if and (not .enabled) (or .advertise (not (has .keyspace (list "default" "")))) }}
    {{- fail "etcd.keyspace and etcd.advertise have no effect without the etcd port: set etcd.enabled to true" }}
  {{- end }}
  {{- if and .keyspace (not (regexMatch "^[a-z]([a-z0-9-]{0,61}[a-z0-9])?$" .keyspace)) }}
    {{- fail (printf "etcd.keyspace is %q: give up to 63 lower-case letters, digits and hyphens that begin with a letter" .keyspace) }}
  {{- end }}
  {{- if and .advertise (not (regexMatch "^[^/]+:[0-9]+$" .advertise)) }}
    {{- fail (printf "etcd.advertise is %q: give HOST:PORT, without a scheme" .advertise) }}
  {{- end }}
{{- end }}

{{- with .Values.backup }}
  {{- if not .url }}
    {{- range $key, $value := . }}
      {{- if and (kindIs "bool" $value) $value }}
        {{- fail (printf "backup.%s has no effect without scheduled backups: set backup.url" $key) }}
      {{- end }}
    {{- end }}
  {{- else if not (regexMatch "^(s3://[^/?@][^?@]*|\\w[\\w.-]*(/\\w[\\w.-]*)*)$" .url) }}
    {{- fail "backup.url must be s3://BUCKET/PATH without credentials, or the name of a directory in the volume backup.claim" }}
  {{- else if and (hasPrefix "s3://" .url) (not .s3.endpoint) }}
    {{- fail "backup.url is in S3: set backup.s3.endpoint" }}
  {{- else if and (not (hasPrefix "s3://" .url)) (not .claim) }}
    {{- fail "backup.url names a directory: set backup.claim to a volume that all nodes share, or give s3://BUCKET/PATH" }}
  {{- end }}
  {{- if not (regexMatch "^\\s*(@[a-z]+|@every\\s+\\S+|\\S+(\\s+\\S+){4})\\s*$" .cron) }}
    {{- fail (printf "backup.cron is %q: give the five fields of crontab, @hourly, @daily, @weekly or \"@every 6h\"" .cron) }}
  {{- end }}
  {{- if lt (int .keep) 0 }}
    {{- fail "backup.keep must not be negative" }}
  {{- end }}
  {{- if not (regexMatch "^(0?|[1-9]\\d*[mhdy])$" .keepFor) }}
    {{- fail (printf "backup.keepFor is %q: give a time such as 12h or 30d" .keepFor) }}
  {{- end }}
  {{- if and .keySecret (not (or .claim .s3.endpoint)) }}
    {{- fail "backup.keySecret has no effect without a place for backups: set backup.claim or backup.s3.endpoint" }}
  {{- end }}
{{- end }}

{{- with .Values.backup.s3 }}
  {{- $role := not (has (get $.Values.settings "backup-s3-auth") (list "" "keys")) }}
  {{- if not .endpoint }}
    {{- if or .region .credentialsSecret .caSecret }}
      {{- fail "the values in backup.s3 have no effect without backup.s3.endpoint: set it to https://HOST[:PORT]" }}
    {{- end }}
  {{- else if not (regexMatch "^https?://[^/?@]+/?$" .endpoint) }}
    {{- fail "backup.s3.endpoint must have the form https://HOST[:PORT] or http://HOST[:PORT]" }}
  {{- else if eq $role (not (empty .credentialsSecret)) }}
    {{- fail "S3 needs one source of credentials: set either backup.s3.credentialsSecret, or settings.backup-s3-auth for a role" }}
  {{- end }}
{{- end }}
{{- end }}
