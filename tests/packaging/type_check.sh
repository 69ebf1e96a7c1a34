#!/usr/bin/env bash
# Type-checks kv for another system: type_check.sh TARGET [CARGO FLAGS]
# Nothing is linked or run.
set -euo pipefail
cd "$(dirname "$0")/../.."
top=$PWD/target/cross

[ -d "$(rustc --print target-libdir --target "$1")" ] || {
    echo "cannot check for $1: Rust's library is missing; run rustup target add $1" >&2
    exit 2
}
mkdir -p "$top"

# A type check needs no C code. This program stands in for the compiler and the archiver, and writes empty files.
cat >"$top/no-cc" <<'END'
#!/bin/sh
for argument; do
    case $argument in
    '-?') exit 1 ;; # A compiler that accepts this flag is taken for Microsoft's.
    *.o | *.a) : >>"$argument" ;;
    esac
done
END
chmod +x "$top/no-cc"

export TARGET_CC=$top/no-cc TARGET_AR=$top/no-cc
exec cargo check --locked --target-dir "$top" --target "$@"
