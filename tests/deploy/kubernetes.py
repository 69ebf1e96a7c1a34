"""Installs Kubernetes on machines with kubeadm. The images are built from binaries, so no registry is needed."""

import hashlib
import json
import re
import secrets
import shutil
import subprocess

import files
from guide import IMAGE

# conda-forge has no later version.
VERSION = "1.34.3"
COMPONENTS = ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]
SETTINGS = "/repository/tests/deploy/node"
DNS = "10.96.0.10"


def programs(version=VERSION):
    packages = f"kubernetes-server={version}", f"kubernetes-client={version}", "kubernetes-helm=4.2.0", "coredns=1.8.4"
    return files.conda("kubernetes", *packages) / "bin"


def inside(path):
    """Returns the path under which a node sees a file in target/deploy."""
    return f"/opt/files/{path.relative_to(files.TARGET)}"


def add_image(machine, name, *binaries, arguments=()):
    """Imports an image with binaries of the host in /usr/local/bin. The first one is the entry point."""

    def build(directory):
        root = directory / "root"
        for path in ["usr/local/bin", "lib", "lib64", "tmp"]:
            (root / path).mkdir(parents=True)
        (root / "tmp").chmod(0o1777)
        for binary in binaries:
            shutil.copy(binary, root / "usr/local/bin")
        # Some binaries need the loader although ldd calls them static. The shell adds it to the list.
        needed = subprocess.run(["ldd", "/bin/sh", *binaries], capture_output=True, text=True).stdout
        for library in set(re.findall(r"(/\S+) \(0x", needed)):
            shutil.copy(library, root / ("lib64" if library.startswith("/lib64/") else "lib"))
        subprocess.run(["tar", "--remove-files", "-cf", "../layer", "usr", "lib", "lib64", "tmp"], cwd=root, check=True)
        with open(directory / "layer", "rb") as layer:
            digest = hashlib.file_digest(layer, "sha256").hexdigest()
        (directory / "config").write_text(json.dumps({
            "architecture": files.ARCHITECTURE,
            "os": "linux",
            "config": {"Env": ["PATH=/usr/local/bin"], "Entrypoint": [binaries[0].name, *arguments]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }))
        (directory / "manifest.json").write_text(json.dumps([{"Config": "config", "RepoTags": [name], "Layers": ["layer"]}]))

    image = files.cached("image", (name, arguments, [(path, path.stat().st_mtime) for path in binaries]), build)
    machine.run(f"tar -cC {inside(image)} layer config manifest.json | ctr -n k8s.io images import -", timeout=300)


def default_image(machine, name):
    """Returns the image that the installed kubeadm would use for a component."""
    return machine.run(f"kubeadm config images list --kubernetes-version=$(kubeadm version -o short) | grep /{name}:")


def install(machine, version):
    """Installs the programs and images of a version. A running kubelet is not restarted."""
    source = programs(version)
    machine.run(f"ln -sf {inside(source)}/{{kubeadm,kubectl,kubelet,kube-proxy,helm}} /usr/local/bin")
    for name in [*COMPONENTS, "coredns"]:
        add_image(machine, default_image(machine, name), source / name)
    # Before an upgrade, kubeadm runs this image with the argument -v, and expects it to exit.
    pause = ["-c", 'test "$0" = -v || exec sleep infinity']
    tools = files.debian() / "usr/bin"
    add_image(machine, default_image(machine, "pause"), tools / "dash", tools / "sleep", arguments=pause)


def node(network, name, address, binds=None, version=VERSION):
    """Boots a machine that is ready for `kubeadm init` or `kubeadm join`, and has kv's image."""
    # kubeadm checks the kernel's configuration, which some hosts have only in /boot.
    machine = network.machine(name, address, {files.TARGET: "/opt/files", "/boot": "/boot", **(binds or {})})
    if not machine.fresh:
        return machine
    addresses = {"type": "host-local", "subnet": f"10.244.{address.split('.')[-1]}.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
    pods = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
    machine.write("/etc/cni/net.d/10-pods.conflist", json.dumps(pods))
    machine.run(f"""
        ln -s {inside(programs(version))}/kubeadm /usr/local/bin
        cp {SETTINGS}/*.service /etc/systemd/system
        cp /etc/resolv.conf /etc/resolv.pods.conf
        mkdir .kube; ln -s /etc/kubernetes/admin.conf .kube/config
        sysctl net.ipv4.ip_forward=1
        # The kubelet requires these values. Plain files provide them, because the real settings belong to the host.
        echo 1 >/run/1; echo 10 >/run/10
        mount --bind /run/1 /proc/sys/vm/overcommit_memory
        mount --bind /run/1 /proc/sys/kernel/panic_on_oops
        mount --bind /run/10 /proc/sys/kernel/panic
    """)
    machine.run(f"""
        sed 's|PAUSE|{default_image(machine, "pause")}|' {SETTINGS}/containerd.toml >/etc/containerd/config.toml
        systemctl enable containerd kubelet
        systemctl start containerd
        ctr -n k8s.io images import /release/kv-*-oci.tar
    """)
    install(machine, version)
    return machine


def configure(machine, settings=""):
    """Writes kubeadm.yaml, with `settings` added to its ClusterConfiguration."""
    text = machine.read(f"{SETTINGS}/kubeadm.yaml").replace("ADDRESS", machine.address)
    machine.write("kubeadm.yaml", text.replace("VERSION", machine.run("kubeadm version -o short")) + settings)


def cluster(network, binds=None):
    """Returns the only node of a cluster with DNS, Services and volumes. The node resolves the cluster's names too."""
    machine = node(network, "node", "10.0.0.1", binds)
    if not machine.fresh:
        return machine
    repository, tag = IMAGE.split("/etcd:")
    # On a busy host, an elected leader would lose its lease and exit.
    alone = {"extraArgs": [{"name": "leader-elect", "value": "false"}]}
    etcd = {"local": {"imageRepository": repository, "imageTag": tag}}
    configure(machine, f"etcd: {etcd}\ncontrollerManager: {alone}\nscheduler: {alone}\n")
    machine.run(f"""
        kubeadm init --config=kubeadm.yaml
        systemctl start kube-proxy
        kubectl apply -f {SETTINGS}/addons.yaml
        kubectl -n kube-system scale deployment coredns --replicas=1
    """, timeout=600)
    add_volumes(machine, 30)
    machine.write("/etc/resolv.conf", f"nameserver {DNS}\nsearch default.svc.cluster.local svc.cluster.local cluster.local\n")
    machine.wait("getent hosts kubernetes && kubectl get serviceaccount default", timeout=300)
    return machine


def add_volumes(machine, count):
    """Creates empty volumes in the default storage class. Each is used for only one claim."""
    names = [f"volume-{secrets.token_hex(4)}" for _ in range(count)]
    here = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}]}
    volumes = [{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {
        "storageClassName": "local",
        "capacity": {"storage": "1Ti"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": f"/srv/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [here]}},
    }} for name in names]
    machine.run(f"cd /srv; mkdir {' '.join(names)}; kubectl create -f -", input="\n".join(map(json.dumps, volumes)))


def describe(machine):
    """Returns the pods, the latest events and the end of each container's log."""
    return machine.attempt("""
        set +e
        kubectl --request-timeout=10s get pods,pvc -A
        kubectl --request-timeout=10s events -A | tail -n 30
        tail -n 10 /var/log/pods/*/*/*.log | cut -c -400
    """).stdout
