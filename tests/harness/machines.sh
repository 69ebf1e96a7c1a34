# Simulates the machines 10.0.0.1 to 10.0.0.4. Each is a network namespace and a home directory, both named after its
# address. A bridge connects them to the calling shell, which needs its own user, network and mount namespaces.
# shellcheck shell=bash

export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
PATH=$PATH:/usr/sbin:/sbin

set -e
# `ip netns` keeps its names in /run.
mount -t tmpfs none /run
ip link add switch type bridge
ip address add 10.0.0.100/24 dev switch
ip link set switch up
for host in 10.0.0.{1..4}; do
    mkdir "$host"
    ip netns add "$host"
    ip link add "to-$host" type veth peer name eth0 netns "$host"
    ip link set "to-$host" master switch up
    ip -n "$host" address add "$host/24" dev eth0
    ip -n "$host" link set eth0 up
    ip -n "$host" link set lo up
done
set +e

# ssh HOST COMMAND
ssh() { (cd "$1" && ip netns exec "$1" sh -c "$2"); }

# scp PROGRAM FILE HOST: links the program, because a debug build is large.
scp() { ln -s "$1" "${3%:}/" && cp "$2" "${3%:}/"; }

# power_off HOST: the machine sends nothing more, not even the end of its connections.
# shellcheck disable=SC2046 # One word for each process.
power_off() { ip link set "to-$1" down && kill -9 $(ip netns pids "$1"); }

# as_alice HOST COMMAND…
as_alice() { "${@:2}" --endpoints="https://$1:2379" --cacert=ca.crt --cert=alice.crt --key=alice.key; }

# wait_for_voters HOST…: waits until each host lists exactly these hosts as members, and none as a learner.
wait_for_voters() {
    local host wanted
    wanted=$(printf ' https://%s:2380, false\n' "$@")
    for host; do
        until [ "$(as_alice "$host" kv member list | cut -d, -f4,6 | sort)" = "$wanted" ]; do sleep 0.5; done
    done
}
