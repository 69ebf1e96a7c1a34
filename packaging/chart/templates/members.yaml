{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $domain := printf "%s-members.%s.svc" $name $namespace }}
{{- /* The names of the Service. As `host`, they are in each member's certificate. */}}
{{- $service := printf "%[1]s,%[1]s.%[2]s,%[1]s.%[2]s.svc,%[1]s.%[2]s.svc.cluster.local" $name $namespace }}
{{- /*
The first three pods found the cluster, and the others join it. Founding needs a majority of the three, so a pod that
has lost its volume cannot found a second cluster. The list must not depend on `replicas`: new pods could be a majority.
*/}}
{{- $founders := list }}
{{- $hosts := list }}
{{- range $number := until 3 }}
{{- $host := printf "%s-%d.%s" $name $number $domain }}
{{- $hosts = append $hosts $host }}
{{- $founders = append $founders (printf "%s-%d=https://%s:2380" $name $number $host) }}
{{- end -}}
# One configuration file for each possible pod, so that a change of `replicas` restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ $namespace }}
data:
  {{- range $number := until 7 }}
  {{ $name }}-{{ $number }}.yaml: |
    name: {{ $name }}-{{ $number }}
    advertise-client-urls: https://{{ $name }}-{{ $number }}.{{ $domain }}:2379
    initial-advertise-peer-urls: https://{{ $name }}-{{ $number }}.{{ $domain }}:2380
    host: {{ $service }}
    {{- if lt $number (len $founders) }}
    initial-cluster: {{ join "," $founders }}
    initial-cluster-state: {{ $.Values.state }}
    {{- else }}
    join: {{ join "," $hosts }}
    {{- end }}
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
        checksum/config: {{ pick .Values "state" "config" | toJson | sha256sum | quote }}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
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
          command:
            - /usr/local/bin/etcd
            - --config-file=/etc/kv/config/$(NAME).yaml
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # For `kubectl exec`, after `kv cert client root --out=/run/kv`.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(NAME).{{ $domain }}:2379"}
            - {name: ETCDCTL_CACERT, value: /run/kv/ca.crt}
            - {name: ETCDCTL_CERT, value: /run/kv/root.crt}
            - {name: ETCDCTL_KEY, value: /run/kv/root.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # The metrics port has no TLS, so the probes need no certificate.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            failureThreshold: 60
            periodSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 15
            failureThreshold: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: config, mountPath: /etc/kv/config, readOnly: true}
            - {name: key, mountPath: /etc/kv/key, readOnly: true}
            - {name: run, mountPath: /run/kv}
            {{- if .Values.tls.clients }}
            - {name: clients, mountPath: /etc/kv/clients, readOnly: true}
            {{- end }}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
        # Mode 0440: the file belongs to root, and the member reads it through `fsGroup`.
        - {name: key, secret: {secretName: {{ include "kv.keySecret" . | quote }}, defaultMode: 288}}
        - {name: run, emptyDir: {medium: Memory}}
        {{- with .Values.tls.clients }}
        - {name: clients, secret: {secretName: {{ . | quote }}}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
