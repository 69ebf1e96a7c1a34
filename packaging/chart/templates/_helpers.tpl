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
