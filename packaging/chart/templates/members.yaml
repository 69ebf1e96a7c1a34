{{- $name := .Release.Name }}
{{- $clients := ternary "https" "http" (ne .Values.tls.clients "") }}
{{- $members := ternary "https" "http" (ne .Values.tls.members "") }}
{{- $founders := list }}
{{- range $number := until (int .Values.replicas) }}
{{- $founders = append $founders (printf "%s-%d=%s://%s-%d.%s-members:2380" $name $number $members $name $number $name) }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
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
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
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
            - --name=$(NAME)
            - --data-dir=/var/lib/etcd/data
            - --listen-client-urls={{ $clients }}://0.0.0.0:2379
            - --listen-peer-urls={{ $members }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --advertise-client-urls={{ $clients }}://$(NAME).{{ $name }}-members:2379
            - --initial-advertise-peer-urls={{ $members }}://$(NAME).{{ $name }}-members:2380
            - --initial-cluster={{ join "," $founders }}
            - --initial-cluster-state={{ .Values.state }}
            - --initial-cluster-token=$(NAMESPACE)-{{ $name }}
            {{- if .Values.tls.clients }}
            - --cert-file=/etc/kv/clients/tls.crt
            - --key-file=/etc/kv/clients/tls.key
            {{- end }}
            {{- if .Values.tls.members }}
            - --peer-cert-file=/etc/kv/members/tls.crt
            - --peer-key-file=/etc/kv/members/tls.key
            - --peer-trusted-ca-file=/etc/kv/members/ca.crt
            - --peer-client-cert-auth
            {{- end }}
            {{- range .Values.flags }}
            - {{ . | quote }}
            {{- end }}
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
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
            {{- if .Values.tls.clients }}
            - {name: clients, mountPath: /etc/kv/clients, readOnly: true}
            {{- end }}
            {{- if .Values.tls.members }}
            - {name: members, mountPath: /etc/kv/members, readOnly: true}
            {{- end }}
      {{- if or .Values.tls.clients .Values.tls.members }}
      volumes:
        {{- with .Values.tls.clients }}
        - {name: clients, secret: {secretName: {{ . | quote }}}}
        {{- end }}
        {{- with .Values.tls.members }}
        - {name: members, secret: {secretName: {{ . | quote }}}}
        {{- end }}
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
