{{- if .Values.archive.url }}
{{- $name := .Release.Name }}
{{- $archive := .Values.archive }}
{{- if and .Values.tls.clients (not $archive.certificate) }}
{{- fail "with tls.clients, set archive.certificate to a Secret with a certificate for the user root" }}
{{- end }}
{{- $file := ternary "tls" "root" (ne $archive.certificate "") }}
{{- /* Each member by its own name: the calls for one chain must reach the same member. */}}
{{- $endpoints := list }}
{{- range $number := until 3 }}
{{- $endpoints = append $endpoints (printf "https://%s-%d.%s-members.%s.svc:2379" $name $number $name $.Release.Namespace) }}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-archive
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 1
  selector:
    matchLabels: {app: {{ $name }}-archive}
  template:
    metadata:
      labels: {app: {{ $name }}-archive}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
    spec:
      {{- with $archive.serviceAccount }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      enableServiceLinks: false
      {{- include "kv.podSecurity" . | nindent 6 }}
      {{- if not $archive.certificate }}
      # Only this container sees the cluster key. Each new pod gets a new certificate.
      initContainers:
        - name: certificate
          image: {{ .Values.image | quote }}
          command: [/usr/local/bin/kv, cert, client, root, --cluster-key-file=/etc/kv/key/cluster.key, --days=3650, --out=/run/kv]
          {{- include "kv.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - {name: cluster-key, mountPath: /etc/kv/key, readOnly: true}
            - {name: certificate, mountPath: /run/kv}
      {{- end }}
      containers:
        - name: archive
          image: {{ .Values.image | quote }}
          command:
            - /usr/local/bin/kv
            - archive
            - run
            - {{ $archive.url | quote }}
            - --interval={{ $archive.interval }}
            - --keep={{ $archive.keep }}
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if $archive.key }}
            - --key-file=/etc/kv/archive/archive.key
            {{- end }}
          env:
            - {name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            - {name: ETCDCTL_CACERT, value: /run/kv/ca.crt}
            - {name: ETCDCTL_CERT, value: /run/kv/{{ $file }}.crt}
            - {name: ETCDCTL_KEY, value: /run/kv/{{ $file }}.key}
            {{- if $archive.trust }}
            - {name: AWS_CA_BUNDLE, value: /etc/kv/trust/ca.crt}
            {{- end }}
          {{- with $archive.environment }}
          envFrom:
            - secretRef: {name: {{ . | quote }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2381}
          {{- include "kv.containerSecurity" . | nindent 10 }}
          resources:
            {{- toYaml $archive.resources | nindent 12 }}
          volumeMounts:
            {{- include "kv.archiveMounts" . | nindent 12 }}
            - {name: certificate, mountPath: /run/kv, readOnly: true}
      volumes:
        {{- include "kv.archiveVolumes" . | nindent 8 }}
        {{- if $archive.certificate }}
        - {name: certificate, secret: {secretName: {{ $archive.certificate | quote }}, defaultMode: 288}}
        {{- else }}
        - {name: certificate, emptyDir: {medium: Memory}}
        - {name: cluster-key, secret: {secretName: {{ include "kv.keySecret" . | quote }}, defaultMode: 288}}
        {{- end }}
{{- end }}
