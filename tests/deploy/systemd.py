"""Follows the guides for systemd on three machines: a new cluster, and a migration from Debian's etcd."""

import json
import re

import files
import guide
from machines import Network
from steps import run_steps
from writer import Writer

GUIDE = "guides/systemd.md"
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
PLAIN = "--endpoints=" + ",".join(f"http://{address}:2379" for address in ADDRESSES)
SECURE = PLAIN.replace("http:", "https:") + " --cluster-key-file=/root/cluster.key"
DATA_DIR = {"DATA_DIR": "/var/lib/etcd/default"}


def show(machine, name, unit="kv"):
    return machine.run(f"systemctl show --value --property={name} {unit}")


def on_all(machines, script):
    for machine in machines:
        machine.run(script, input="y\n")


def wait_until_active(machines, unit="kv"):
    for machine in machines:
        machine.wait(f"systemctl is-active {unit}")


def reboot_all(machines):
    for machine in machines:
        machine.power_off()
    for machine in machines:
        machine.boot()
    wait_until_active(machines)


def install_package(machine):
    commands = guide.commands("start/install.md", "apt install", replace={"amd64": files.ARCHITECTURE})
    machine.run(f"cd /release; {commands.splitlines()[0]}")


def configure_and_start(machine, client):
    example = (files.REPOSITORY / "packaging/kv.yaml").read_text()
    example = example.replace("host: 192.0.2.11", f"host: {machine.address}").replace("192.0.2.1", "10.0.0.")
    machine.write("/etc/kv/kv.yaml", example)
    machine.write("cluster.key", client.read("cluster.key"), 0o600)
    machine.run(guide.commands(GUIDE, "systemctl enable"))


def install_from_package_and_archive(members, client):
    install_package(members[0])
    members[1].run("cp /release/kv-*-linux-*.tar.gz .\n" + guide.commands("start/install.md", "tar -xzf"))
    members[1].run("cd kv-*/\n" + guide.commands(GUIDE, "useradd"))
    install_package(members[2])
    install_package(client)
    assert [show(member, "ActiveState") for member in members] == ["inactive"] * 3


def members_wait_until_the_cluster_is_created(members, client):
    client.run("kv cert init cluster.key")
    for member in members:
        configure_and_start(member, client)
    for member in members:
        member.wait("journalctl --unit=kv --grep='no address of --join answers'")
        assert show(member, "ActiveState") == "activating"
    members[0].run(guide.commands(GUIDE, "sudo -u kv", replace={" --follow": ""}))
    wait_until_active(members)
    client.wait(f"test $(kv member list {SECURE} | grep -c ', started, .*, false$') = 3")


def members_stop_cleanly_and_are_ready_after_a_start(members, client):
    with Writer(client, SECURE):
        for member in members:
            member.run("systemctl stop kv")
            assert show(member, "Result") == "success"
            member.run("systemctl start kv; curl --fail --silent http://127.0.0.1:2381/readyz")


def killed_members_restart(members, client):
    with Writer(client, SECURE):
        on_all(members, "systemctl kill --signal=KILL kv")
        for member in members:
            member.wait("systemctl show --property=NRestarts kv | grep -x NRestarts=1")
        wait_until_active(members)


def server_that_ran_alone_refuses_to_join(_, client):
    client.run("systemctl start kv; kv put tried alone; systemctl stop kv")
    configure_and_start(client, client)
    client.wait("journalctl --unit=kv --grep='Failed with result'")
    client.run("journalctl --unit=kv --grep='a cluster of its own'")
    client.fails(f"kv put lost write --endpoints=https://{client.address}:2379 --cluster-key-file=cluster.key")
    client.run("systemctl disable --now kv")


def archive_unit_reports_wrong_settings_and_backs_up(_, client):
    unit = client.read("/usr/lib/systemd/system/kv-archive.service")
    example = "".join(re.findall(r"^#     (.*\n)", unit, re.MULTILINE)).replace("s3://backups/prod", "/srv/backups")
    for name, address in zip("abc", ADDRESSES):
        example = example.replace(f"//{name}:", f"//{address}:")
    client.write("/etc/kv/archive.env", example.replace("OPTIONS=", "OPTIONS=--keep=7d "), 0o600)
    client.write("/etc/systemd/system/kv-archive.service.d/override.conf", "[Service]\nReadWritePaths=/srv/backups\n")
    client.run("""
        install -d -o kv /srv/backups
        kv cert client root --cluster-key-file=cluster.key --out=/etc/kv
        openssl rand -hex 32 | install -m 600 /dev/stdin /etc/kv/archive.key
    """)
    assert "Job for kv-archive.service failed" in client.fails("systemctl enable --now kv-archive")
    client.run(re.search("chown .*", unit)[0] + "; systemctl restart kv-archive")

    client.wait("kv archive status /srv/backups | grep ': tested'")
    revision = json.loads(client.run(f"kv put archived yes -w json {SECURE}"))["header"]["revision"]
    client.wait(f"kv archive status /srv/backups | grep 'up to revision {revision} '")
    client.run("systemctl disable --now kv-archive; kv archive verify /srv/backups --key-file=/etc/kv/archive.key")
    assert show(client, "Result", "kv-archive") == "success"


def cluster_survives_a_reboot(members, client):
    with Writer(client, SECURE):
        reboot_all(members)


def reinstall_keeps_the_process_and_purge_keeps_the_data(members, _):
    member = members[0]
    process = show(member, "MainPID")
    member.run("dpkg --install /release/*.deb")
    assert show(member, "MainPID") == process
    member.run("apt purge -y kv")
    member.run(f"test ! -e /proc/{process}; test ! -e /usr/bin/kv; test -d /var/lib/kv/data/member")


def migration(words, replace=None):
    return guide.commands("guides/cluster-from-etcd.md", words, section="systemd", replace=replace)


def replace_etcd(machines):
    on_all(machines, f"kv adopt check {DATA_DIR['DATA_DIR']}")
    on_all(machines, migration("ExecStart", {"FLAGS": ""}))
    on_all(machines, migration("disable --now etcd"))
    on_all(machines, migration("chown -R kv", DATA_DIR))


def install_debians_etcd(members, client):
    # The earlier steps have left a cluster here.
    on_all(members[1:], "systemctl disable --now kv")
    on_all(members, "rm -r /var/lib/kv")
    install_package(members[0])
    cluster = ",".join(f"{member.name}=http://{member.address}:2380" for member in members)
    for member in members:
        # Without the mask, the package would start a cluster of one.
        member.run("systemctl mask etcd; apt install -y --no-install-recommends etcd-server; systemctl unmask etcd")
        member.write("/etc/default/etcd", f"""
            ETCD_INITIAL_CLUSTER={cluster}
            ETCD_LISTEN_PEER_URLS=http://{member.address}:2380
            ETCD_INITIAL_ADVERTISE_PEER_URLS=http://{member.address}:2380
            ETCD_LISTEN_CLIENT_URLS=http://{member.address}:2379
            ETCD_ADVERTISE_CLIENT_URLS=http://{member.address}:2379
        """)
    on_all(members, "systemctl enable --now --no-block etcd")
    wait_until_active(members, "etcd")
    assert "No problem was found" in client.run(f"kv adopt plan {PLAIN}")


def minority_returns_to_etcd(members, client):
    member = members[0]
    with Writer(client, PLAIN):
        replace_etcd([member])
        member.wait("journalctl --unit=kv --grep='imported .* revision'")
        member.run(migration("chown -R etcd", DATA_DIR))
        wait_until_active([member], "etcd")


def migration_ends_under_the_unit_of_kv(members, client):
    lease = client.run(f"kv lease grant 3600 {PLAIN}").split()[1]
    client.run(f"kv put leased yes --lease={lease} {PLAIN}")
    member_list = client.run(f"kv member list {PLAIN}")
    with Writer(client, PLAIN):
        replace_etcd(members)
        wait_until_active(members)
    assert client.run(f"kv member list {PLAIN}") == member_list
    assert "[leased]" in client.run(f"kv lease timetolive {lease} --keys {PLAIN}")
    for member in members:
        assert member.run(f"ps -o user=,comm= {show(member, 'MainPID')}").split() == ["kv", "kv"]


def etcd_cannot_return_after_the_migration(members, client):
    member = members[0]
    with Writer(client, PLAIN):
        member.fails(migration("chown -R etcd", DATA_DIR))
        assert show(member, "ActiveState") == "active"
        # etcd must fail because of its directory, and not because kv has its ports.
        member.run("systemctl stop kv")
        member.fails("systemctl start etcd")
        member.wait("journalctl --unit=etcd --grep='not a directory'")
        member.run("systemctl start kv")


def cluster_survives_the_purge_of_etcd_and_a_reboot(members, client):
    with Writer(client, PLAIN):
        processes = [show(member, "MainPID") for member in members]
        on_all(members, migration("purge") + "test ! -e /var/lib/etcd")
        assert [show(member, "MainPID") for member in members] == processes
        reboot_all(members)
    assert client.run(f"kv get leased --print-value-only {PLAIN}") == "yes"


STEPS = [
    install_from_package_and_archive,
    members_wait_until_the_cluster_is_created,
    members_stop_cleanly_and_are_ready_after_a_start,
    killed_members_restart,
    server_that_ran_alone_refuses_to_join,
    archive_unit_reports_wrong_settings_and_backs_up,
    cluster_survives_a_reboot,
    reinstall_keeps_the_process_and_purge_keeps_the_data,
    install_debians_etcd,
    minority_returns_to_etcd,
    migration_ends_under_the_unit_of_kv,
    etcd_cannot_return_after_the_migration,
    cluster_survives_the_purge_of_etcd_and_a_reboot,
]

if __name__ == "__main__":
    with Network("systemd") as network:
        run_steps(STEPS, list(map(network.machine, "abc", ADDRESSES)), network.machine("client", "10.0.0.9"))
