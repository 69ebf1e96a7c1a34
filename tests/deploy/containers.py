"""Follows the guides for containers with Docker and podman."""

import json

import guide
from guide import IMAGE
from machines import Network
from steps import run_steps
from writer import Writer

GUIDE = "guides/containers.md"
# The client is on another machine, so it depends on the published port.
ENDPOINT = "--endpoints=10.0.0.1:2379"
ETCD_FLAGS = "--listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://10.0.0.1:2379"
# By default, podman raises these limits, which a machine may not be allowed to do.
PODMAN_SETTINGS = '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n'


def stop(host, name, engine="docker"):
    """Fails unless SIGTERM ends the container. After the timeout, SIGKILL would give the exit code 137."""
    host.run(f"{engine} stop --time=30 {name}")
    code = host.run(f"{engine} wait {name}")
    assert code in ["0", "143"], f"{name} has exited with {code}"


def load_run_and_stop(engine, host, client):
    load, run = (guide.commands(GUIDE, words, replace={"docker": engine}) for words in ["docker load", "docker run"])
    assert host.run(f"cd /release; {load}") == f"Loaded image: {IMAGE}"
    host.run(run)
    with Writer(client, ENDPOINT) as writer:
        stop(host, "kv", engine)
        host.run(f"{engine} rm kv; {run}")
        writer.check()
        host.run(f"{engine} kill kv; {engine} wait kv; {engine} rm kv; {run}")
    host.run(f"{engine} exec kv etcdctl endpoint health; {engine} rm --force kv")


def skopeo_copies_the_image(host, _):
    host.run("cd /release; " + guide.commands(GUIDE, "skopeo", replace={"docker://REGISTRY/kv/etcd": "oci:/root/copy"}))
    copy = json.loads(host.run(f"skopeo inspect oci:/root/copy:{IMAGE.split(':')[1]}"))
    assert copy["Labels"]["org.opencontainers.image.title"] == "kv"


def podman_keeps_the_data_across_containers(host, client):
    host.write("/etc/containers/containers.conf", PODMAN_SETTINGS)
    load_run_and_stop("podman", host, client)


def docker_keeps_the_data_across_containers(host, client):
    host.run("systemctl enable --now docker")
    load_run_and_stop("docker", host, client)


def commands_end_on_sigterm_as_process_1(host, _):
    # Each command, and a condition that shows that it has started.
    commands = {
        "server": ("etcd", "/release/kv put greeting hello"),
        "gateway": ("etcd gateway start --listen-addr=127.0.0.1:3000", "/release/kv get a --endpoints=127.0.0.1:3000"),
        "proxy": ("etcd grpc-proxy start --listen-addr=127.0.0.1:3001", "/release/kv get a --endpoints=127.0.0.1:3001"),
        "watch": ("etcdctl watch greeting --rev=1", "docker logs watch | grep hello"),
        "lock": ("etcdctl lock mutex", "docker logs lock | grep mutex/"),
        "archive": ("kv archive run /backups", "docker exec archive kv archive status /backups"),
    }
    for name, (command, has_started) in commands.items():
        host.run(f"docker run -d --name={name} --network=host {IMAGE} {command}")
        host.wait(has_started)
    for name in reversed(commands):
        assert host.run(f"docker inspect -f '{{{{.State.Status}}}}' {name}") == "running"
        stop(host, name)


def migration(words, replace=None):
    return guide.commands("guides/cluster-from-etcd.md", words, section="Docker", replace=replace)


def preparation():
    return migration("docker create", {"REGISTRY": "localhost", "DATA_DIR": "/data", "FLAGS": ETCD_FLAGS,
                                       "--name=kv": "--name=kv --publish=2379:2379"})


def start_etcd(host, client, options=""):
    host.run(f"docker run -d --name=etcd --restart=always -p 2379:2379 -e ETCD_DATA_DIR=/data {options} "
             f"localhost/etcd etcd {ETCD_FLAGS}")
    client.wait(f"/release/kv endpoint health {ENDPOINT}")


def build_an_image_of_debians_etcd(host, _):
    host.run("""
        dpkg --extract /var/cache/apt/archives/etcd-server_*.deb etcd
        cp --parents $(ldd etcd/usr/bin/etcd | grep -o '/[^ ]*') etcd
        tar -cC etcd . | docker import - localhost/etcd
    """)


def migration_stops_if_the_data_is_not_on_a_volume(host, client):
    start_etcd(host, client)
    assert "/data" in host.fails(preparation())
    host.fails("docker container inspect kv")
    host.run("docker rm --force etcd")


def migration_can_be_cancelled(host, client):
    start_etcd(host, client, "-v etcd:/data")
    with Writer(client, ENDPOINT):
        host.run(preparation())
        host.run(migration("docker stop etcd"))
        host.run(migration("docker start etcd"))


def migration_survives_a_start_of_etcd_and_a_reboot(host, client):
    with Writer(client, ENDPOINT) as writer:
        host.run(preparation())
        host.run(migration("docker stop etcd"))
        host.run(migration("docker start kv"))
        writer.check()
        stop(host, "kv")
        assert "is a directory" in host.fails("docker start --attach etcd", timeout=60)
        host.run("docker start kv; docker rm --volumes etcd")
        host.reboot()
    assert host.run("docker ps --format '{{.Image}}'") == IMAGE


STEPS = [
    skopeo_copies_the_image,
    podman_keeps_the_data_across_containers,
    docker_keeps_the_data_across_containers,
    commands_end_on_sigterm_as_process_1,
    build_an_image_of_debians_etcd,
    migration_stops_if_the_data_is_not_on_a_volume,
    migration_can_be_cancelled,
    migration_survives_a_start_of_etcd_and_a_reboot,
]

if __name__ == "__main__":
    with Network("containers") as network:
        run_steps(STEPS, network.machine("host", "10.0.0.1"), network.machine("client", "10.0.0.9"))
