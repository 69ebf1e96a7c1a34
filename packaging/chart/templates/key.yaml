{{- if not .Values.tls.clusterKey }}
{{- $name := include "kv.keySecret" . }}
{{- /* The format of `kv cert init`: the generation, and the keys of the CAs for members and for clients. */}}
{{- $new := printf "kv1:1:%s:%s\n" (include "kv.newPrivateKey" .) (include "kv.newPrivateKey" .) }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $name -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  annotations:
    # The volumes remain after `helm uninstall`, so the key remains too.
    helm.sh/resource-policy: keep
data:
  cluster.key: {{ dig "data" "cluster.key" (b64enc $new) $installed }}
{{- end }}
