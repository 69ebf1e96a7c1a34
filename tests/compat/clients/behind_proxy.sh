#!/bin/sh
# The program at KV, whose members stand behind a proxy each.
if [ "$1" = server ]; then
    shift
    exec python3 "$(dirname "$(readlink -f "$0")")/../behind_proxy.py" "$KV" "$@"
fi
exec "$KV" "$@"
