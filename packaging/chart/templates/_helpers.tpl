{{- /* The name of the Secret with the cluster key. */}}
{{- define "kv.keySecret" }}
{{- .Values.tls.clusterKey | default (printf "%s-cluster-key" .Release.Name) }}
{{- end }}

{{- /*
A new P-256 private key as `kv cert init` writes it: PKCS#8, in base64url without padding. Helm generates SEC 1 in PEM,
always with 121 bytes, so the PKCS#8 header is a constant.
*/}}
{{- define "kv.newPrivateKey" }}
{{- $header := b64dec "MIGTAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBHk=" }}
{{- $key := regexReplaceAll "-----.*-----|\\n" (genPrivateKey "ecdsa") "" | b64dec }}
{{- print $header $key | b64enc | replace "+" "-" | replace "/" "_" | replace "=" "" }}
{{- end }}

{{- /* These two meet the Pod Security level `restricted`. */}}
{{- define "kv.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "kv.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* The spec of a member's volume claim. */}}
{{- define "kv.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.storage.class }}
storageClassName: {{ . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.storage.size }}
{{- end }}

{{- /* The files that `kv archive` needs. */}}
{{- define "kv.archiveVolumes" -}}
- {name: scratch, emptyDir: {}}
{{- with .Values.archive.trust }}
- {name: trust, configMap: {name: {{ . | quote }}}}
{{- end }}
{{- with .Values.archive.key }}
- {name: archive-key, secret: {secretName: {{ . | quote }}, defaultMode: 288}}
{{- end }}
{{- end }}

{{- define "kv.archiveMounts" -}}
- {name: scratch, mountPath: /tmp}
{{- if .Values.archive.key }}
- {name: archive-key, mountPath: /etc/kv/archive, readOnly: true}
{{- end }}
{{- if .Values.archive.trust }}
- {name: trust, mountPath: /etc/kv/trust, readOnly: true}
{{- end }}
{{- end }}
