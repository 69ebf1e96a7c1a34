apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: local
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
provisioner: kubernetes.io/no-provisioner
---
# kubeadm's own Corefile needs a newer CoreDNS, and an upstream server.
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, namespace: kube-system}
data:
  Corefile: |
    cluster.local {
        health
        ready
        kubernetes
        cache 2
    }
    . {
        template ANY ANY {
            rcode NXDOMAIN
        }
    }
