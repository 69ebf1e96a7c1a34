# What Kubernetes needs to run in a small container without a registry. Nothing here is specific to kv.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration:
  taints: []
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
featureGates: {KubeletInUserNamespace: true}
protectKernelDefaults: true
oomScoreAdj: 0
failSwapOn: false
resolvConf: /etc/resolv.pods.conf
# The disk belongs to the host, and a deleted image cannot be pulled again.
evictionHard: {nodefs.available: 0%, imagefs.available: 0%}
imageGCHighThresholdPercent: 100
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: VERSION
controlPlaneEndpoint: ADDRESS:6443
proxy: {disabled: true}
