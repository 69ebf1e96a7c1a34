#!/bin/sh
# Installs the system programs that the tests and the guides call, if any is missing. Most machines have them all.
set -eu
PATH=$PATH:/usr/sbin:/sbin

missing=
# Each entry is a program and its Debian package.
for entry in curl:curl ip:iproute2 openssl:openssl ps:procps script:bsdutils unshare:util-linux; do
    command -v "${entry%:*}" >/dev/null || missing="$missing ${entry#*:}"
done
[ -n "$missing" ] || exit 0

if ! command -v apt-get >/dev/null; then
    echo "The tests need these packages, here with Debian's names. Install them, and try again:$missing" >&2
    exit 1
fi
echo "Installing packages that the tests need:$missing"
sudo=
[ "$(id -u)" = 0 ] || sudo=sudo
$sudo sh -c "apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends$missing"
