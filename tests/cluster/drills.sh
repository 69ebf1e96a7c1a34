# What an operator does in a drill, on the machines of harness/machines.sh. A number N stands for the machine 10.0.0.N.
# shellcheck shell=bash disable=SC2029,SC2034 # The drills use the variables, and commands are expanded here.

ip link set lo up
# An operator waits for no dead machine, and a slow answer is asked for again.
export ETCDCTL_COMMAND_TIMEOUT=5s ETCDCTL_DIAL_TIMEOUT=2s
export ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
founders=--initial-cluster=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380
join=--join=10.0.0.1,10.0.0.2,10.0.0.3

fail() {
    tail -n 5 ./?.log
    echo "FAILED: $*"
    exit 1
}

# await COMMAND…: repeats the command until it succeeds.
await() {
    local end=$((SECONDS + 150))
    until "$@" >awaited 2>&1; do
        ((SECONDS < end)) || fail "$* printed: $(cat awaited)"
        sleep 0.3
    done
}

# usual N: prints the command with which this member always starts.
usual() { echo "${program:-kv server} --name=m$1 --host=10.0.0.$1 --data-dir=data --wait-for-disk=0s $flags"; }

# once N FLAG…: runs the usual command with more flags, and waits for its end.
once() { ssh "10.0.0.$1" "$(usual "$1") ${*:2}" >printed 2>&1; }

# start_with N FLAG…: starts a member with more flags. Its log is N.log.
start_with() { ssh "10.0.0.$1" "$(usual "$1") ${*:2} >../$1.log 2>&1 &"; }

start() { for n; do start_with "$n"; done; }

is_stopped() { [[ -z $(ip netns pids "10.0.0.$1") ]]; }

crash() {
    for n; do
        for pid in $(ip netns pids "10.0.0.$n"); do
            kill -9 "$pid" || true
            # It leaves the machine's list while its last threads still hold its ports.
            await test ! -e "/proc/$pid"
        done
    done
}

stop() { ip netns pids "10.0.0.$1" | xargs kill && await is_stopped "$1"; }

lose_machine() { for n; do power_off "10.0.0.$n"; done; }

lose_disk() { for n; do crash "$n" && rm -r "10.0.0.$n/data"; done; }

move_aside() { for n; do crash "$n" && mv "10.0.0.$n/data" "10.0.0.$n/data.$RANDOM"; done; }

# at N WORD…: runs a command of kv against this member.
at() { ETCDCTL_ENDPOINTS=${ETCDCTL_ENDPOINTS%%10.*}10.0.0.$1:2379 kv "${@:2}"; }

# write N KEY: returns once this member has acknowledged the key.
write() { await at "$1" put "$2" value; }

has_key() { at "$1" get "$2" --print-value-only | grep -x value; }

# cluster FLAG…: starts three members with these usual flags, and writes the key `before`.
cluster() {
    flags=$*
    [[ $flags != *--join* ]] || once 1 --init
    start 1 2 3
    for n in 1 2 3; do write "$n" before; done
}

# logs N TEXT: waits until the log of this member has the text.
logs() { await grep -F -- "$2" "$1.log"; }

# shows EXIT_CODE TEXT COMMAND…: the output is kept in `printed`.
shows() {
    "${@:3}" >printed 2>&1
    local code=$?
    cat printed
    [[ $code == "$1" || $1 == any ]] && grep -qF -- "$2" printed
}

# suggestion FILE PATTERN: prints the first suggested command that matches. It follows a colon and two spaces, or has a
# line of its own.
suggestion() { grep -oP '(^ +|:  )\K(kv|mv|\./etcd) [^"]*' "$1" | grep -m1 -E -- "$2" || fail "no $2 in: $(cat "$1")" >&2; }

# paste FILE PATTERN: runs that command on the operator's machine.
paste() {
    local command
    command=$(suggestion "$@") || exit 1
    await sh -c "$command"
}

# paste_on N FILE PATTERN: runs that command once, on a member's machine. Its output is kept in `printed`.
paste_on() {
    local command
    command=$(suggestion "${@:2}") || exit 1
    ssh "10.0.0.$1" "$command" >printed 2>&1 || fail "$command printed: $(cat printed)"
}

# Checks that the members in ETCDCTL_ENDPOINTS are one healthy cluster, with these keys.
is_one_cluster_with() {
    local members n key
    members=$(grep -oP '\d(?=:2379)' <<<"$ETCDCTL_ENDPOINTS")
    for n in $members; do
        write "$n" "through-$n"
        set -- "$@" "through-$n"
    done

    await kv health
    for n in $members; do
        for key; do await has_key "$n" "$key"; done
    done
}
