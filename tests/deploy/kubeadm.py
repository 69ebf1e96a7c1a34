"""Follows the guides for kubeadm on two control plane nodes: migration from the real etcd, upgrades, joins and new clusters."""

import json
import os
import re
import sys
from pathlib import Path

import guide
import kubernetes
from guide import IMAGE
from machines import Network
from steps import run_steps, wait
from writer import Writer

GUIDE = "guides/kubernetes.md"
# The test upgrades from this version to the next minor one.
OLD_VERSION = "1.33.4"
# The same image, under the tag of a later release.
NEXT_IMAGE = re.sub("_kv.*", "_kv99.0.0", IMAGE)
PKI = "/etc/kubernetes/pki/etcd"
CLIENT = (f"--endpoints=https://127.0.0.1:2379 --cacert={PKI}/ca.crt "
          f"--cert={PKI}/healthcheck-client.crt --key={PKI}/healthcheck-client.key")
# Seconds for a command that restarts a control plane.
SLOW = 900


def real_etcd(version):
    return Path(os.environ["REAL_ETCD"], version, "etcd")


def migration(words, replace=None):
    return guide.commands("guides/cluster-from-etcd.md", words, section="kubeadm", replace=replace)


def init(node, settings=""):
    kubernetes.configure(node, settings)
    node.run(guide.commands(GUIDE, "kubeadm init"), SLOW)
    # No step needs DNS, but an upgrade needs its deployment.
    node.run("kubectl -n kube-system scale deployment coredns --replicas=0")
    node.wait("kubectl get serviceaccount default")


def join(first, node):
    key = first.run("kubeadm init phase upload-certs --upload-certs").split()[-1]
    command = first.run("kubeadm token create --print-join-command")
    node.run(f"{command} --control-plane --certificate-key={key}", SLOW)
    # A new kubelet exits if its API server stops before it has created this object.
    node.wait(f"kubectl get csinode {node.name}")


def voters(node):
    """Returns the ID for each member's name. Fails if there is a learner."""
    members = json.loads(node.run(f"/release/kv member list -w json {CLIENT}"))["members"]
    assert not any(member.get("isLearner") for member in members), members
    return {member["name"]: member["ID"] for member in members}


def wait_for_members(nodes, image):
    """Waits until the members run this image, and the control plane is ready."""
    for node in nodes:
        status = "jsonpath={.status.containerStatuses[0].ready} {.spec.containers[0].image}"
        node.wait(f"kubectl -n kube-system get pod etcd-{node.name} -o '{status}' | grep -xF 'true {image}'", SLOW)
        node.wait(f"kubectl get --raw=/readyz --server=https://{node.address}:6443", SLOW)
        node.wait(f"/release/kv endpoint health {CLIENT}")


def run_pod(node):
    """Runs a job, which needs the API server, the controllers, the scheduler and a kubelet."""
    node.run(f"""
        kubectl create job check --image={IMAGE} -- kv version
        kubectl wait job/check --for=condition=complete --timeout=5m
        kubectl delete job check
    """, SLOW)


def set_image(node, image):
    repository, tag = image.split("/etcd:")
    node.write("editor", f"""#!/usr/bin/env -S sed -i -f
        /^        image/d
        /^      local:/a\\        imageRepository: {repository}\\n        imageTag: {tag}
    """, 0o755)
    node.run("KUBE_EDITOR=./editor " + guide.commands(GUIDE, "edit configmap"))


def expiry_times(nodes):
    """Returns when the certificates expire that the members present on their client and peer ports."""
    return [int(node.run(f"""
        openssl s_client -connect {node.address}:{port} -cert {PKI}/peer.crt -key {PKI}/peer.key |
            openssl x509 -noout -enddate | cut -d= -f2 | date -f - +%s
    """)) for node in nodes for port in [2379, 2380]]


def wait_for_renewal(nodes, before):
    wait("new certificates", lambda: all(new > old for new, old in zip(expiry_times(nodes), before)))


def create_a_cluster_on_etcd(a, b):
    image = kubernetes.default_image(a, "etcd")
    for node in a, b:
        kubernetes.add_image(node, image, real_etcd("3.5"))
    init(a)
    join(a, b)
    wait_for_members([a, b], image)
    a.run("kubectl create configmap before-migration")


def tools_inspect_etcd(a, b):
    assert "configmaps" in a.run("PATH=$PATH:/release\n" + guide.commands("guides/etcd-tools.md", "healthcheck-client"))
    assert "No problem was found" in a.run(f"/release/kv adopt plan {CLIENT}")
    for node in a, b:
        node.run("/release/kv adopt check /var/lib/etcd")


def replace_etcd(nodes):
    for node in nodes:
        node.run(migration("kubectl run", {"REGISTRY": "localhost", "NODE": node.name}))
    for step in ["sport 6443", "flock", "mv /etc/kubernetes/kv.yaml"]:
        for node in nodes:
            node.run(migration(step))


def minority_returns_to_etcd(a, b):
    with Writer(a, CLIENT):
        replace_etcd([b])
        b.wait("grep 'imported .* revision' /var/log/pods/*/etcd/*.log", SLOW)
        for step in ["&& mv", "until curl", "mktemp"]:
            b.run(migration(step))
        wait_for_members([a, b], kubernetes.default_image(a, "etcd"))


def migration_keeps_objects_and_members(a, b):
    def state():
        return voters(a), a.run("kubectl get configmap before-migration -o yaml")

    before = state()
    with Writer(a, CLIENT):
        replace_etcd([a, b])
        for node in a, b:
            node.run(migration("until curl"))
        wait_for_members([a, b], IMAGE)
    assert state() == before
    for node in a, b:
        node.fails(migration("&& mv"))
        node.fails(migration("mktemp"))
    a.run("kubectl create configmap after-migration")
    run_pod(a)


def upgrade_replaces_kv_and_renews_certificates(a, b):
    for node in a, b:
        kubernetes.install(node, kubernetes.VERSION)
        node.run(f"ctr -n k8s.io images tag --force {IMAGE} {NEXT_IMAGE}")
    set_image(a, NEXT_IMAGE)
    before = expiry_times([a, b])
    first, others = guide.commands(GUIDE, "upgrade apply", replace={"VERSION": kubernetes.VERSION}).splitlines()
    with Writer(a, CLIENT):
        a.run(first, SLOW, input="y\n")
        b.run(others, SLOW)
        wait_for_members([a, b], NEXT_IMAGE)
    wait_for_renewal([a, b], before)
    assert f"Server Version: v{kubernetes.VERSION}" in a.run("kubectl version")
    run_pod(a)


def renewed_certificates_need_no_restart(a, b):
    before = expiry_times([a, b])
    processes = [node.run("pgrep --exact etcd") for node in (a, b)]
    with Writer(a, CLIENT):
        for node in a, b:
            node.run(guide.commands(GUIDE, "certs renew"))
        wait_for_renewal([a, b], before)
    assert [node.run("pgrep --exact etcd") for node in (a, b)] == processes


def remove(first, node):
    node.run("kubeadm reset --force", SLOW)
    first.run(f"kubectl delete node {node.name}")
    assert list(voters(first)) == [first.name]


def control_plane_node_leaves_and_joins(a, b):
    with Writer(a, CLIENT):
        remove(a, b)
        join(a, b)
        wait_for_members([a, b], NEXT_IMAGE)
        assert sorted(voters(b)) == ["a", "b"]
        b.run(f"kubectl get configmap before-migration after-migration --server=https://{b.address}:6443")
        remove(a, b)
    run_pod(a)


def upgrade_to_etcd_fails_and_loses_nothing(a, _):
    """Imitates a later kubeadm that does not know about kv, and whose etcd is newer than kv's tag."""
    image = "localhost/real/etcd:3.7.99-0"
    kubernetes.add_image(a, image, real_etcd("3.7"))
    set_image(a, image)
    with Writer(a, CLIENT):
        output = a.fails(f"kubeadm upgrade apply {kubernetes.VERSION} --yes", SLOW)
        assert "rolled the state back" in output, output
        wait_for_members([a], NEXT_IMAGE)
    a.run("kubectl get configmap after-migration")


def init_creates_a_cluster_on_kv(a, _):
    a.run("kubeadm reset --force", SLOW)
    init(a, guide.commands(GUIDE, "imageRepository", replace={"REGISTRY": "localhost"}))
    wait_for_members([a], IMAGE)
    with Writer(a, CLIENT):
        run_pod(a)


def init_uses_an_external_member(a, b):
    a.run("kubeadm reset --force", SLOW)
    b.run(f"""
        /release/kv cert init cluster.key
        systemd-run --same-dir --service-type=notify /release/kv server --host={b.address} --cluster-key-file=cluster.key
    """)
    a.write("cluster.key", b.read("cluster.key"), 0o600)
    a.run("/release/kv cert client root --cluster-key-file=cluster.key --out=/etc/kv")
    init(a, guide.commands(GUIDE, "external:", replace={"https://10.0.0.1:2379, ": "", ", https://10.0.0.3:2379": ""}))
    run_pod(a)


STEPS = [
    create_a_cluster_on_etcd,
    tools_inspect_etcd,
    minority_returns_to_etcd,
    migration_keeps_objects_and_members,
    upgrade_replaces_kv_and_renews_certificates,
    renewed_certificates_need_no_restart,
    control_plane_node_leaves_and_joins,
    upgrade_to_etcd_fails_and_loses_nothing,
    init_creates_a_cluster_on_kv,
    init_uses_an_external_member,
]

if __name__ == "__main__":
    with Network("kubeadm") as network:
        nodes = [kubernetes.node(network, name, f"10.0.0.{number}", version=OLD_VERSION) for number, name in enumerate("ab", 1)]
        try:
            run_steps(STEPS, *nodes)
        except AssertionError:
            print(*map(kubernetes.describe, nodes), file=sys.stderr)
            raise
