# The number of members, from 3 to 7. Increase it to grow the cluster. Before you decrease it, remove the last members:
# see docs/guides/helm.md.
replicas: 3

# The image of a release, in your registry. See docs/guides/containers.md.
image: kv:latest

storage:
  size: 8Gi
  # If empty, the default storage class is used.
  class: ""

resources:
  requests: {cpu: 100m, memory: 256Mi}

tls:
  # The name of a Secret with the file cluster.key, from `kv cert init`. If empty, Helm creates RELEASE-cluster-key once.
  # Use your own Secret with `helm template` or Argo CD, which would create a new key each time. Also use one to rotate
  # the key, because `helm rollback` would restore the old key.
  clusterKey: ""
  # The name of a Secret with tls.crt, tls.key and ca.crt, to use your own CA for clients. The certificate must contain the
  # names RELEASE and *.RELEASE-members.NAMESPACE.svc. Commands in a pod use it as their client certificate.
  clients: ""

# Additional settings: the flags of `kv server`, without their dashes. For the data of a Kubernetes API server, add
# priority: prefix:/registry/leases/=high,prefix:/registry/masterleases/=high,prefix:/registry/events/=low
config:
  auto-compaction-retention: "1"
  # Kubernetes mounts a volume before it starts the pod.
  wait-for-disk: 0

# A continuous backup by `kv archive run`. See docs/guides/backup.md.
archive:
  # s3://bucket/path. If empty, no archiver runs.
  url: ""
  # The name of a Secret with variables, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  environment: ""
  # A service account for workload identity, instead of access keys.
  serviceAccount: ""
  # The image trusts no authority, so HTTPS needs the name of a ConfigMap with ca.crt. For a public service:
  # kubectl create configmap s3-trust --from-file=ca.crt=/etc/ssl/certs/ca-certificates.crt
  trust: ""
  # The name of a Secret with the file archive.key, from `openssl rand -hex 32`. If empty, the archive is not encrypted.
  key: ""
  # Needed with tls.clients: the name of a Secret with tls.crt, tls.key and ca.crt for the user root.
  certificate: ""
  interval: 10s
  keep: 7d
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# Requests for a recovery, by the output of `date +%s`. The newest one runs once, if it is less than 10 minutes old.
# See docs/guides/helm.md. A request is one of these:
#   {member: POD}               continue with the data of this pod; loses the writes that only the other pods have
#   {archive: MOMENT}           restore `latest`, a time or a revision; loses all later writes
#   {archive: MOMENT, chain: ID}
recover: {}
