{{/*
A volume in which cert-manager's csi-driver keeps a key and a certificate for one pod. It takes the root, the path of the certificate's
URI, its uses and its DNS names. The driver replaces ${POD_NAME}.
*/}}
{{- define "shardd.issuedVolume" -}}
{{- $values := .root.Values -}}
- name: shardd-tls
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ quote $values.tls.issuer }}
      csi.cert-manager.io/issuer-kind: {{ quote $values.tls.issuerKind }}
      csi.cert-manager.io/uri-sans: {{ printf "shardd://%s/%s" $values.tls.clusterID .path | quote }}
      {{- with .hosts }}
      csi.cert-manager.io/dns-names: {{ join "," . | quote }}
      {{- end }}
      csi.cert-manager.io/key-usages: digital signature,{{ .uses }}
      csi.cert-manager.io/duration: 2160h
      csi.cert-manager.io/renew-before: 1080h # before a node warns
      {{- with get $values.podSecurityContext "fsGroup" }}
      csi.cert-manager.io/fs-group: {{ int64 . | quote }}
      {{- end }}
{{- end }}

{{- define "shardd.issuedMount" -}}
- {name: shardd-tls, mountPath: /etc/shardd-tls, readOnly: true}
{{- end }}

{{/* shardctl uses the certificate of its pod. That of a node has all rights, so no node holds an admin's key. */}}
{{- define "shardd.issuedEnv" -}}
- {name: SHARDCTL_TLS_CA, value: /etc/shardd-tls/ca.crt}
- {name: SHARDCTL_TLS_CERT, value: /etc/shardd-tls/tls.crt}
- {name: SHARDCTL_TLS_KEY, value: /etc/shardd-tls/tls.key}
{{- end }}
