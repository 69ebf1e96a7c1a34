# Initial number of members: 1, 3 or 5. To grow the cluster, run `kv member add` before you increase this.
replicas: 3

# Set this to 'existing' when all members are ready. A member that loses its volume then gets its data from the others.
state: new

# The image of a release, in your registry. See docs/guides/containers.md.
image: kv:latest

storage:
  size: 8Gi
  # If empty, the default storage class is used.
  class: ""

resources:
  requests: {cpu: 100m, memory: 256Mi}

# Names of Secrets with tls.crt, tls.key and ca.crt. If empty, TLS is off. The certificates must contain the name
# *.RELEASE-members, and the certificate for clients also RELEASE.
tls:
  clients: ""
  members: ""

# Additional flags of `kv server`. For the data of a Kubernetes API server, add
# --priority=prefix:/registry/leases/=high,prefix:/registry/masterleases/=high,prefix:/registry/events/=low
flags:
  - --auto-compaction-retention=1
