# The cluster and the faults of diagnoses.rs. It builds on drills.sh. `hit` lists the members that the fault hits.
# shellcheck shell=bash disable=SC2034,SC2086,SC2154 # diagnoses.rs sets and uses the variables, some of which are lists.

# certify FILE SUBJECT [END] [CA]: writes FILE.crt and FILE.key. END is a time for `date`.
certify() {
    local ca=${4:-ca} end
    end=$(date -u -d "${3:-+1 year}" +%y%m%d%H%M%SZ)
    openssl req -new -key any.key -subj "$2" -out request
    openssl ca -batch -notext -config ca.cnf -cert "$ca.crt" -keyfile any.key -enddate "$end" -in request -out issued
    cp any.key "$1.key"
    mv issued "$1.crt"
} 2>openssl.log

# Creates two CAs, the certificates of the members, one for root, and one that names no user.
create_certificates() {
    openssl ecparam -name prime256v1 -genkey -noout -out any.key
    for ca in ca foreign; do openssl req -x509 -key any.key -days 999 -subj /CN=$ca -out $ca.crt; done
    printf '%s\n' '[ca]' default_ca=own '[own]' database=index rand_serial=yes new_certs_dir=. default_md=sha256 \
        unique_subject=no policy=names x509_extensions=uses '[names]' commonName=optional organizationName=optional \
        '[uses]' extendedKeyUsage=serverAuth,clientAuth subjectAltName=IP:10.0.0.1,IP:10.0.0.2,IP:10.0.0.3 >ca.cnf
    touch index

    for file in 10.0.0.{1,2,3}/{server,peer}; do certify "$file" /O=members; done
    certify root /CN=root
    certify nobody /O=clients
}

usual() {
    local url=https://10.0.0.$1 own=
    [[ $hit != *$1* ]] || own=$flags_where_it_hits
    echo "${program:-kv server} --name=m$1 --data-dir=data --bcrypt-cost=4 ${founders//http:/https:} $own" \
        "--listen-client-urls=$url:2379 --advertise-client-urls=$url:2379" \
        "--listen-peer-urls=$url:2380 --initial-advertise-peer-urls=$url:2380" \
        "--cert-file=server.crt --key-file=server.key --trusted-ca-file=../ca.crt --client-cert-auth" \
        "--peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=../ca.crt --peer-client-cert-auth"
}

# Starts three members with TLS and users. m1 leads.
secure_cluster() {
    create_certificates
    export ETCDCTL_ENDPOINTS=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
    export ETCDCTL_CACERT=ca.crt ETCDCTL_CERT=root.crt ETCDCTL_KEY=any.key
    cluster
    await sh -c 'kv user add root:secret; kv user grant-role root root && kv auth enable'
    await kv move-leader m1
}

# Prints the doctor's report for each kind of credentials. The port requires TLS, so each has a certificate.
with_a_certificate() { kv doctor "$@"; }
with_a_password() { ETCDCTL_CERT=nobody.crt kv doctor --user=root:secret "$@"; }
with_no_credentials() { ETCDCTL_CERT=nobody.crt kv doctor "$@"; }

# first_finding_has PATTERN FILE: runs the doctor with the credentials after which the file is named.
# Without credentials, the doctor may ask for a login first. What follows must still name the cause.
first_finding_has() {
    "$2" -w json | tee "$2"
    sed 's/{"condition"/\n&/g' "$2" | tail -n +2 >findings
    [[ $2 != with_no_credentials || $1 == *"requires a user"* ]] || sed -i '/"unknown-caller"/d' findings
    head -n 1 findings | grep -qE -- "$1"
}

# restart N…
restart() { for n; do crash "$n" && start "$n"; done; }

# repeat COMMAND…: runs a client in the background, until `stop_clients`.
repeat() {
    while [[ ! -e stopped ]]; do
        "$@" >/dev/null 2>&1 || true
        sleep 0.1
    done &
}

stop_clients() { touch stopped; }

# delay_syncs SECONDS N…: each sync of these members takes so long, until `repair_disks`.
delay_syncs() {
    for n in "${@:2}"; do
        strace -fqq -o /dev/null -p "$(ip netns pids "10.0.0.$n")" -e trace=fdatasync,fsync \
            -e inject=fdatasync,fsync:delay_enter="$1s" &
    done
    repeat at 1 put busy value --command-timeout=2s
}

repair_disks() { stop_clients && pkill -KILL strace; }

# route WORDS N…: changes the routes between these members and the others, such as: route 'add blackhole ADDRESS' 3
route() {
    for n in "${@:2}"; do
        for other in 1 2 3; do
            ((other != n)) || continue
            ip -n "10.0.0.$n" route ${1/ADDRESS/10.0.0.$other} 2>/dev/null || true
            ip -n "10.0.0.$other" route ${1/ADDRESS/10.0.0.$n} 2>/dev/null || true
        done
    done
}

# congest N…: the peer traffic of these members passes machine 4, where it queues behind an upload for about a second.
congest() {
    ssh 10.0.0.4 'cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 | tee conf/*/send_redirects' >/dev/null
    tc -n 10.0.0.4 qdisc add dev eth0 root tbf rate 800kbit burst 4k limit 10m
    ip -n 10.0.0.4 neighbour add 10.0.0.99 lladdr 02:00:00:00:00:99 dev eth0
    ssh 10.0.0.4 'bash -c "dd if=/dev/zero bs=1000 >/dev/udp/10.0.0.99/9" 2>/dev/null &'
    route 'replace ADDRESS via 10.0.0.4' "$@"
}

# expire NAME N…: gives these members a certificate NAME that ends at once, and waits for that.
expire() {
    for n in "${@:2}"; do certify "10.0.0.$n/$1" /O=members '+2 seconds'; done
    await sh -c "! openssl x509 -checkend 0 -in 10.0.0.$n/$1.crt"
}

# renew NAME N…
renew() { for n in "${@:2}"; do certify "10.0.0.$n/$1" /O=members; done; }

# raise_corrupt_alarm MEMBER_ID
raise_corrupt_alarm() {
    await curl -f --cacert ca.crt --cert nobody.crt --key any.key https://10.0.0.1:2379/v3/auth/authenticate \
        -d '{"name":"root","password":"secret"}'
    await curl -f --cacert ca.crt --cert nobody.crt --key any.key https://10.0.0.1:2379/v3/maintenance/alarm \
        -H "Authorization: $(grep -oP '"token":"\K[^"]*' awaited)" -d '{"action":"ACTIVATE","alarm":"CORRUPT","memberID":"'"$1"'"}'
}

id_of() { await kv member list -w fields && grep -B1 "\"m$1\"" awaited | grep -oP '"ID" : \K\d+'; }
