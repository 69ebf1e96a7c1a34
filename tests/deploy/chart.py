"""Follows docs/guides/helm.md in a real Kubernetes, from the installation to the loss of all volumes."""

import json
import re
import time

import files
import guide
import kubernetes
from machines import Network
from steps import run_steps, wait
from writer import Writer

CLIENT = "--endpoints=https://kv.default.svc:2379 --cacert=ca.crt --cert=alice.crt --key=alice.key"
UPGRADE = "helm upgrade kv packaging/chart --reuse-values"
PODS = ["kv-0", "kv-1", "kv-2"]
# A disaster may lose the writes of this many seconds: the archive's default interval, plus 2.
MAX_LOSS = 10 + 2
# Seconds for a command. Helm gives up after 300, and says why.
TIMEOUT = 330


def command(words, **replace):
    return guide.commands("guides/helm.md", words, replace=replace)


def follow(node, words, **replace):
    return node.run(command(words, **replace), TIMEOUT)


def kv(node, words):
    return node.wait(f"/release/kv {words} {CLIENT}")


def header(node):
    return json.loads(kv(node, "get none -w json"))["header"]


def wait_for_members(node, count=3):
    node.wait(f"kubectl exec kv-0 -- kv doctor | grep '^{count} of {count} members'")
    node.run("kubectl rollout status statefulset/kv")


def delete_pods(node, *pods):
    """Waits until their UIDs are gone. kubectl's own wait can hang, because a new pod gets the same name at once."""
    names = " ".join(pods)
    uids = lambda selection: set(node.run(f"kubectl get pods {selection} -o jsonpath={{..metadata.uid}}").split())
    old = uids(names)
    node.run(f"kubectl delete --wait=false pod {names}")
    wait("the end of the pods", lambda: not old & uids("-l app=kv"))


def delete_volumes(node, *pods):
    claims = " ".join(f"data-{pod}" for pod in pods)
    node.run(f"kubectl delete --wait=false pvc {claims}")
    delete_pods(node, *pods)


def assert_no_cluster(node):
    """Each pod logs again that it waits, so none has data."""
    now = node.run("date -u -d '1 second' +%FT%TZ")
    for pod in PODS:
        node.wait(f"kubectl logs {pod} --since-time={now} | grep 'waits for its cluster'")


def uninstall(node):
    node.run("helm uninstall kv")
    wait("the end of all pods", lambda: not node.run("kubectl get pods -o name"))


def install(node):
    node.run("""
        ln -sfn /repository/packaging packaging
        ln -sf /release/kv /usr/local/bin/kv
        kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
    """)
    notes = follow(node, "helm install", IMAGE=guide.IMAGE)
    wait_for_members(node)
    node.run("\n".join(line for line in notes.splitlines() if line.startswith("  ")))
    assert kv(node, "put greeting hello") == "OK"


def upgrade(node):
    image = f"{guide.IMAGE}-next"
    node.run(f"ctr -n k8s.io images tag --force {guide.IMAGE} {image}")
    with Writer(node, CLIENT):
        follow(node, "NEW_IMAGE", NEW_IMAGE=image)
        wait_for_members(node)
    assert node.run("kubectl get pods -l app=kv -o jsonpath={..spec.containers[0].image}").split() == [image] * 3
    follow(node, "kv doctor")


def grow_and_shrink(node):
    with Writer(node, CLIENT):
        follow(node, "replicas=4")
        wait_for_members(node, 4)
        follow(node, "member remove")
        wait_for_members(node)


def lose_one_volume(node):
    with Writer(node, CLIENT):
        delete_volumes(node, "kv-0")
        wait_for_members(node)


def back_up(node):
    """MinIO runs on the node, with a certificate that the node trusts."""
    node.run(f"""
        mkdir -p minio/data/backups minio/certs
        request='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $request -subj /CN=authority -keyout minio/ca.key -out minio/ca.crt
        $request -subj /CN=minio -keyout minio/certs/private.key -out minio/certs/public.crt -CA minio/ca.crt \
            -CAkey minio/ca.key -addext subjectAltName=IP:{node.address} -addext basicConstraints=CA:FALSE
        cat minio/ca.crt >>/etc/ssl/certs/ca-certificates.crt
        systemd-run --unit=minio --same-dir -E HOME -E MINIO_BROWSER=off -E MINIO_UPDATE=off \
            /opt/minio/bin/minio server --certs-dir=minio/certs minio/data
        printf 'AWS_%s\\n' ACCESS_KEY_ID=minioadmin SECRET_ACCESS_KEY=minioadmin ENDPOINT_URL=https://{node.address}:9000 >s3.env
    """)
    node.wait(f"curl -fsS https://{node.address}:9000/minio/health/cluster")
    follow(node, "archive.url")
    wait("a test restore", lambda: ": tested" in follow(node, "archive status"))


def refuse_to_recover_a_healthy_cluster(node):
    with Writer(node, CLIENT):
        for words in ".member=", ".archive=":
            output = node.fails(command(words))
            assert "has data" in output, output
        follow(node, "kubectl logs")


def refuse_to_recover_beside_a_silent_volume(node):
    node.run("helm get values kv -o yaml >values.yaml")
    uninstall(node)
    output = node.fails("helm install kv packaging/chart -f values.yaml --set recover.$(date +%s).member=kv-1")
    assert "may have data" in output, output
    uninstall(node)
    node.run("helm install kv packaging/chart --wait -f values.yaml", TIMEOUT)
    wait_for_members(node)
    assert kv(node, "get greeting") == "greeting\nhello"


def continue_from_one_volume(node):
    # Only the leader is certain to have each acknowledged write.
    node.run("kubectl exec kv-1 -- kv move-leader kv-1")
    before = header(node)
    with Writer(node, CLIENT):
        follow(node, "delete pod")
        follow(node, ".member=")
        wait_for_members(node)
    assert header(node)["revision"] > before["revision"] + 10**9


def wait_for_archive(node):
    """Waits until the archive has a write that is made now."""
    revision = json.loads(kv(node, "put marker now -w json"))["header"]["revision"]
    archived = lambda: re.findall(r"to +revision (\d+)", follow(node, "archive status").replace(",", ""))
    wait("the archive", lambda: any(int(found) >= revision for found in archived()))


def restore_after_losing_all_volumes(node):
    writer = Writer(node, CLIENT).start()
    try:
        # Write for longer than the allowed loss, so that a stale archive fails the test.
        start = time.time()
        wait("enough writes", lambda: max(writer.acknowledged.copy().values()) > start + 2 * MAX_LOSS)
        before = header(node)
        delete_volumes(node, *PODS)
        assert_no_cluster(node)
        disaster = max(writer.acknowledged.values())
        follow(node, ".archive=")
        wait_for_members(node)
        writer.progress()
    finally:
        writer.stop()
    lost = writer.missing().values()
    seconds = disaster - min(lost, default=disaster)
    print(f"           {len(writer.acknowledged)} writes acknowledged, {len(lost)} lost, in the last {seconds:.1f} s")
    assert all(disaster - MAX_LOSS <= moment <= disaster for moment in lost)
    # After the first raise, the next one depends on the time since then: 100,000 revisions for each second.
    assert header(node)["revision"] > before["revision"] + MAX_LOSS * 100_000


def keep_writes_with_recovery_values_in_place(node):
    assert len(json.loads(node.run("helm get values kv -o json | tee values.yaml"))["recover"]) >= 2
    members = kv(node, "member list")
    with Writer(node, CLIENT) as writer:
        delete_pods(node, *PODS)
        writer.check()
        for script in UPGRADE, "helm rollback kv":
            node.run(script)
            writer.check()
        uninstall(node)
        node.run("helm install kv packaging/chart --wait -f values.yaml", TIMEOUT)
        wait_for_members(node)
    assert kv(node, "member list") == members


def refuse_an_empty_cluster_and_restore_a_point_in_time(node):
    wait_for_archive(node)
    kv(node, "put greeting right")
    moment = node.run("date -u +%FT%T.%3NZ")
    kv(node, "put greeting wrong")
    wait_for_archive(node)
    delete_volumes(node, *PODS)
    node.run(f"{UPGRADE}; helm rollback kv 1")
    assert_no_cluster(node)
    uninstall(node)
    node.run("kubectl delete pvc -l app=kv")
    assert "its volumes are gone" in node.fails(command("helm install", IMAGE=guide.IMAGE))
    node.run("kubectl delete configmap kv-bootstrap")
    node.fails("helm install kv packaging/chart -f values.yaml --set recover=null")
    output = follow(node, "kubectl logs")
    assert "the archive has a backup" in output, output
    uninstall(node)
    follow(node, ".archive=", upgrade="install", latest=moment, **{"--reuse-values": "-f values.yaml"})
    wait_for_members(node)
    assert kv(node, "get greeting") == "greeting\nright"


def apply_the_plain_manifest(node):
    uninstall(node)
    node.run("kubectl delete pvc -l app=kv; kubectl delete secret kv-cluster-key; rm cluster.key")
    follow(node, "kubectl apply", **{"packaging/statefulset.yaml": f"<(sed s,kv:latest,{guide.IMAGE}, packaging/statefulset.yaml)"})
    assert_no_cluster(node)
    follow(node, "--init")
    wait_for_members(node)
    node.run("kubectl exec kv-0 -- kv put greeting plain")
    delete_volumes(node, "kv-1", "kv-2")
    follow(node, "--init", init="recover")
    wait_for_members(node)
    assert node.run("kubectl exec kv-2 -- kv get greeting") == "greeting\nplain"


STEPS = [
    install,
    upgrade,
    grow_and_shrink,
    lose_one_volume,
    back_up,
    refuse_to_recover_a_healthy_cluster,
    refuse_to_recover_beside_a_silent_volume,
    continue_from_one_volume,
    restore_after_losing_all_volumes,
    keep_writes_with_recovery_values_in_place,
    refuse_an_empty_cluster_and_restore_a_point_in_time,
    apply_the_plain_manifest,
]


def main():
    minio = files.conda("minio", "minio-server=2025.01.20.14.49.07")
    with Network("chart") as network:
        node = kubernetes.cluster(network, binds={minio: "/opt/minio"})
        try:
            run_steps(STEPS, node)
        except AssertionError:
            print(kubernetes.describe(node))
            raise


main()
