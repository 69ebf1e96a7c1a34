# Three members with TLS, in the namespace `default`:
#
#     kv cert init cluster.key
#     kubectl create secret generic kv-cluster-key --from-file=cluster.key
#     kubectl apply -f statefulset.yaml
#
# Clients use https://kv.default.svc:2379, with a certificate from `kv cert client`.
# `make test-packaging SUITE=chart` writes this file from the chart beside it.
# One configuration file for each possible pod, so that a change of `replicas` restarts no member.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kv
  namespace: default
data:
  kv-0.yaml: |
    name: kv-0
    advertise-client-urls: https://kv-0.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-0.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    initial-cluster: kv-0=https://kv-0.kv-members.default.svc:2380,kv-1=https://kv-1.kv-members.default.svc:2380,kv-2=https://kv-2.kv-members.default.svc:2380
    initial-cluster-state: new
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-1.yaml: |
    name: kv-1
    advertise-client-urls: https://kv-1.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-1.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    initial-cluster: kv-0=https://kv-0.kv-members.default.svc:2380,kv-1=https://kv-1.kv-members.default.svc:2380,kv-2=https://kv-2.kv-members.default.svc:2380
    initial-cluster-state: new
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-2.yaml: |
    name: kv-2
    advertise-client-urls: https://kv-2.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-2.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    initial-cluster: kv-0=https://kv-0.kv-members.default.svc:2380,kv-1=https://kv-1.kv-members.default.svc:2380,kv-2=https://kv-2.kv-members.default.svc:2380
    initial-cluster-state: new
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-3.yaml: |
    name: kv-3
    advertise-client-urls: https://kv-3.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-3.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-4.yaml: |
    name: kv-4
    advertise-client-urls: https://kv-4.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-4.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-5.yaml: |
    name: kv-5
    advertise-client-urls: https://kv-5.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-5.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
  kv-6.yaml: |
    name: kv-6
    advertise-client-urls: https://kv-6.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-6.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
---
apiVersion: v1
kind: Service
metadata:
  name: kv
  namespace: default
  labels: {app: kv}
spec:
  selector: {app: kv}
  ports:
    - {name: client, port: 2379}
---
# Names for the members, which have to find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: kv-members
  namespace: default
  labels: {app: kv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kv}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kv
  namespace: default
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: kv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kv
  namespace: default
spec:
  serviceName: kv-members
  replicas: 3
  # All at once: none gets ready without a majority.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: kv}
  template:
    metadata:
      labels: {app: kv}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2381"
        # A member reads its configuration only at startup, so a change has to restart the pods.
        checksum/config: "3702ceb72c65406dac1a3deff6e0ee9050d306ebe17c3ef1586242b9c5b7010c"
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
                  matchLabels: {app: kv}
      containers:
        - name: kv
          image: "kv:latest"
          command:
            - /usr/local/bin/etcd
            - --config-file=/etc/kv/config/$(NAME).yaml
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # For `kubectl exec`, after `kv cert client root --out=/run/kv`.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(NAME).kv-members.default.svc:2379"}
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
            requests:
              cpu: 100m
              memory: 256Mi
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            - {name: config, mountPath: /etc/kv/config, readOnly: true}
            - {name: key, mountPath: /etc/kv/key, readOnly: true}
            - {name: run, mountPath: /run/kv}
      volumes:
        - {name: config, configMap: {name: kv}}
        # Mode 0440: the file belongs to root, and the member reads it through `fsGroup`.
        - {name: key, secret: {secretName: "kv-cluster-key", defaultMode: 288}}
        - {name: run, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
