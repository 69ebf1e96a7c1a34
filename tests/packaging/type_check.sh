#!/usr/bin/env bash
# Type-checks kv for another system: type_check.sh TARGET [CARGO FLAGS]
# Nothing is linked or run. The toolchain is installed to target/cross.
set -euo pipefail
cd "$(dirname "$0")/../.."
top=$PWD/target/cross
version=1.96.0

if [[ ! -x $top/rust/bin/cargo ]]; then
    command -v micromamba >/dev/null || {
        echo "cannot install the toolchain for $1: put micromamba in PATH" >&2
        exit 2
    }
    micromamba create -y -p "$top/rust" -c conda-forge --no-deps \
        {rust,rust-src,rust-std-aarch64-apple-darwin,"rust-std-$(uname -m)-unknown-linux-gnu"}=$version
fi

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

export PATH=$top/rust/bin:$PATH TARGET_CC=$top/no-cc TARGET_AR=$top/no-cc
exec cargo check --locked --target-dir "$top" --target "$@"
