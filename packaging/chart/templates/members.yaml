{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $domain := printf "%s-members.%s.svc" $name $namespace }}
{{- /* The names of the Service. As `host`, they are in each member's certificate. */}}
{{- $service := printf "%[1]s,%[1]s.%[2]s,%[1]s.%[2]s.svc,%[1]s.%[2]s.svc.cluster.local" $name $namespace }}
{{- $hosts := list }}
{{- range $number := until (int .Values.replicas) }}
{{- $hosts = append $hosts (printf "%s-%d.%s" $name $number $domain) }}
{{- end -}}
# One configuration file for each pod. A pod only joins, so lost volumes never give an empty cluster.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
data:
  {{- range $number := until (int .Values.replicas) }}
  {{ $name }}-{{ $number }}.yaml: |
    name: {{ $name }}-{{ $number }}
    advertise-client-urls: https://{{ $name }}-{{ $number }}.{{ $domain }}:2379
    initial-advertise-peer-urls: https://{{ $name }}-{{ $number }}.{{ $domain }}:2380
    host: {{ $service }}
    join: {{ join "," $hosts }}
    recover-strict: true
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    {{- if $.Values.tls.clients }}
    client-transport-security:
      cert-file: /etc/kv/clients/tls.crt
      key-file: /etc/kv/clients/tls.key
      trusted-ca-file: /etc/kv/clients/ca.crt
      client-cert-auth: true
    {{- end }}
    {{- with $.Values.config }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
  labels: {app: {{ $name }}}
spec:
  selector: {app: {{ $name }}}
  ports:
    - {name: client, port: 2379}
---
# Names for the members, which have to find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-members
  namespace: {{ $namespace }}
  labels: {app: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ .Values.replicas }}
  # All at once: none gets ready without a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
        # A member reads its configuration only at startup, so a change has to restart the pods.
        checksum/config: {{ .Values.config | toJson | sha256sum | quote }}
    spec:
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false
      {{- include "kv.podSecurity" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: {{ $name }}}
      containers:
        - name: kv
          image: {{ .Values.image | quote }}
          command: [/usr/local/bin/kv, server]
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ETCD_CONFIG_FILE, value: /etc/kv/config/$(NAME).yaml}
            # For `kubectl exec`.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(NAME).{{ $domain }}:2379"}
            {{- if .Values.tls.clients }}
            - {name: ETCDCTL_CACERT, value: /etc/kv/clients/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/kv/clients/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/kv/clients/tls.key}
            {{- else }}
            - {name: ETCDCTL_CLUSTER_KEY_FILE, value: /etc/kv/key/cluster.key}
            {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
          # The Service still sends new connections here for a moment. They would time out if the pod were already gone.
          lifecycle:
            preStop: {sleep: {seconds: 3}}
          {{- end }}
          # The metrics port has no TLS, so the probes need no certificate.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            failureThreshold: 150
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 15
            failureThreshold: 3
            periodSeconds: 3
          {{- include "kv.containerSecurity" . | nindent 10 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: config, mountPath: /etc/kv/config, readOnly: true}
            - {name: key, mountPath: /etc/kv/key, readOnly: true}
            {{- if .Values.tls.clients }}
            - {name: clients, mountPath: /etc/kv/clients, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        # Mode 0440: the file belongs to root, and the member reads it through `fsGroup`.
        - {name: key, secret: {secretName: {{ include "kv.keySecret" . | quote }}, defaultMode: 288}}
        {{- with .Values.tls.clients }}
        - {name: clients, secret: {secretName: {{ . | quote }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "kv.claim" . | nindent 8 }}
