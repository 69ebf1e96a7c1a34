#!/bin/sh
# Builds the real etcd programs from the Go module proxy: build.sh DIR [VERSION]. Keeps the programs that DIR already has.
# With a version such as 3.7, it builds only that server and its two tools. Each program keeps the dependencies of its release.
set -eu

# build VERSION MODULES NAME=PACKAGE…
build() {
    [ "${only:-$1}" = "$1" ] || return 0
    dir=$top/$1 modules=$2
    shift 2
    for program; do
        name=${program%%=*}
        test -x "$dir/$name" && continue
        mkdir -p "$dir/module"
        # `go install` rejects etcd's modules because of their replace directives. Those of a dependency are ignored.
        (
            cd "$dir/module"
            test -e go.mod || go mod init real-etcd
            # shellcheck disable=SC2086 # A list of words.
            go get $modules
            go build -mod=mod -o "../$name" "${program#*=}"
        )
    done
}

mkdir -p "$1"
top=$(cd "$1" && pwd) only=${2:-}
etcd=go.etcd.io/etcd

# The tags of 3.4 are not valid module versions. This is the commit of 3.4.13 that Kubernetes 1.20 depends on.
build 3.4 $etcd@v0.5.0-alpha.5.0.20200910180754-dd1b699fc489 etcd=$etcd etcdctl=$etcd/etcdctl
for version in 3.5.37 3.6.18 3.7.5; do
    build "${version%.*}" "$etcd/server/v3@v$version $etcd/etcdctl/v3@v$version $etcd/etcdutl/v3@v$version" \
        etcd=$etcd/server/v3 etcdctl=$etcd/etcdctl/v3 etcdutl=$etcd/etcdutl/v3
done

# The load generator is in etcd's root module, so it is built last: that module must not change the dependencies of the server.
# The module proxy lists no later version of that module.
[ -n "$only" ] || build 3.7 "$etcd/v3@v3.7.3" "benchmark=$etcd/v3/tools/benchmark"
