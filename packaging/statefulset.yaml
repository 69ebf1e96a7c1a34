# Three members with TLS, in the namespace `default`:
#
#     kv cert init cluster.key
#     kubectl create secret generic kv-cluster-key --from-file=cluster.key
#     kubectl apply -f statefulset.yaml
#     kubectl exec kv-0 -- kv server --init    # once, when the pods run
#
# Clients use https://kv.default.svc:2379, with a certificate from `kv cert client`.
# `make test-packaging SUITE=chart` writes this file from the chart beside it.
# One configuration file for each pod. A pod only joins, so lost volumes never give an empty cluster.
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
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    recover-strict: true
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
    wait-for-disk: 0
  kv-1.yaml: |
    name: kv-1
    advertise-client-urls: https://kv-1.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-1.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    recover-strict: true
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
    wait-for-disk: 0
  kv-2.yaml: |
    name: kv-2
    advertise-client-urls: https://kv-2.kv-members.default.svc:2379
    initial-advertise-peer-urls: https://kv-2.kv-members.default.svc:2380
    host: kv,kv.default,kv.default.svc,kv.default.svc.cluster.local
    join: kv-0.kv-members.default.svc,kv-1.kv-members.default.svc,kv-2.kv-members.default.svc
    recover-strict: true
    data-dir: /var/lib/etcd/data
    cluster-key-file: /etc/kv/key/cluster.key
    listen-metrics-urls: http://0.0.0.0:2381
    auto-compaction-retention: "1"
    wait-for-disk: 0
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
        checksum/config: "be42e25d8a1c3c0c1579edaa6cae4ef566c9d29cacd819d3535764b0b20d6318"
    spec:
      terminationGracePeriodSeconds: 30
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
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
          command: [/usr/local/bin/kv, server]
          env:
            - name: NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - {name: ETCD_CONFIG_FILE, value: /etc/kv/config/$(NAME).yaml}
            # For `kubectl exec`.
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(NAME).kv-members.default.svc:2379"}
            - {name: ETCDCTL_CLUSTER_KEY_FILE, value: /etc/kv/key/cluster.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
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
      volumes:
        - {name: config, configMap: {name: kv}}
        # Mode 0440: the file belongs to root, and the member reads it through `fsGroup`.
        - {name: key, secret: {secretName: "kv-cluster-key", defaultMode: 288}}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
