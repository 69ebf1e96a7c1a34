#!/bin/sh
# Fails unless this machine has all that `make test-all` needs, and says what is missing. It installs nothing.
# With --packages, it only prints the missing Debian packages.
set -eu
PATH=$PATH:/usr/sbin:/sbin

missing=
# Each entry is a program and its Debian package.
for entry in curl:curl fish:fish fusermount3:fuse3 groff:groff-base ip:iproute2 openssl:openssl ps:procps \
    script:bsdutils strace:strace unshare:util-linux zsh:zsh; do
    command -v "${entry%:*}" >/dev/null || missing="$missing ${entry#*:}"
done
if [ "${1:-}" = --packages ]; then
    echo "$missing"
    exit
fi

code=0
needs() {
    echo "make test-all needs $*" >&2
    code=1
}
[ -z "$missing" ] || needs "more programs. On Debian: apt-get install$missing"
[ -w /dev/fuse ] || needs "FUSE. Give this user access to /dev/fuse; a container needs --privileged"
unshare -rn --pid --fork --mount-proc true 2>/dev/null ||
    needs "user namespaces. On Ubuntu: sysctl kernel.apparmor_restrict_unprivileged_userns=0; a container needs --privileged"
exit $code
