#!/bin/sh
# Installs kv with its manual pages and completion scripts. `make install` and the packages use this script too.
set -eu

usage() {
    cat <<'END'
Install kv, its manual pages and its completion scripts.

Usage:
  install.sh [FLAGS]           from the unpacked archive that has this script
  install.sh [FLAGS] ARCHIVE   from a .tar.gz file or URL
  install.sh [FLAGS] MIRROR    from a directory or URL with a release's files
  install.sh --uninstall       remove the installed files; data is kept

An archive must match the file SHA256SUMS next to it.

Flags:
  --prefix=DIR     Where to install [default: /usr/local for root, or ~/.local]
  --sha256=HEX     Checksum of the archive, instead of SHA256SUMS
  --binary=FILE    Install this binary, for example your own build
  --files=DIR      Take man/, completions/ and docs/ from DIR, such as a clone
  --no-etcd-names  Do not link etcd, etcdctl, etcdutl and benchmark to kv.
                   This is automatic if one of those programs is installed.

DESTDIR in the environment is put in front of the prefix.
END
}

guides=share/doc/kv/docs/guides
etcd_names="etcd etcdctl etcdutl benchmark"

fail() {
    printf 'Error: %s\n' "$1" >&2
    shift
    printf '%s\n' "$@" >&2
    exit 1
}

# Copies a file or URL: fetch FROM TO
fetch() {
    case $1 in
    *://*)
        if command -v curl >/dev/null; then curl -fsSL -o "$2" "$1"; else wget -q -O "$2" "$1"; fi
        ;;
    *) [ -f "$1" ] && cp "$1" "$2" ;;
    esac
}

architecture() {
    case $(uname -sm) in
    "Linux x86_64") echo amd64 ;;
    "Linux aarch64") echo arm64 ;;
    *) fail "there is no release for $(uname -sm)" "kv runs on Linux, on x86-64 and 64-bit ARM." ;;
    esac
}

# Finds the archive of SOURCE, verifies it, and unpacks it to $files.
unpack() {
    case $1 in
    *.tar.gz) mirror=$(dirname "$1") name=$(basename "$1") ;;
    *) mirror=${1%/} name= ;;
    esac
    if [ -z "$name" ] || [ -z "$sha256" ]; then
        fetch "$mirror/SHA256SUMS" "$scratch/sums" ||
            fail "cannot read $mirror/SHA256SUMS" "Check the address, or pass an archive with --sha256=HEX."
    fi
    if [ -z "$name" ]; then
        arch=$(architecture)
        name=$(sed -n "s/^[0-9a-f]*  \(kv-[^/ ]*-linux-$arch\.tar\.gz\)$/\1/p" "$scratch/sums" | head -n 1)
        [ -n "$name" ] || fail "$mirror has no archive for $arch" "Use a mirror with all files of the release."
    fi
    [ -n "$sha256" ] || sha256=$(awk -v name="$name" '$2 == name { print $1 }' "$scratch/sums")
    [ -n "$sha256" ] || fail "SHA256SUMS does not list $name" "Use the SHA256SUMS of its release, or --sha256=HEX."

    fetch "$mirror/$name" "$scratch/archive" || fail "cannot read $mirror/$name" "Check the address."
    found=$(sha256sum <"$scratch/archive" | cut -d' ' -f1)
    [ "$found" = "$sha256" ] || fail "$name has the wrong checksum" "  expected $sha256" "  found    $found" \
        "The file is damaged or was changed. Nothing was installed; download it again."
    echo "Verified the checksum of $name"
    files=$scratch/files
    mkdir "$files"
    tar -xzf "$scratch/archive" -C "$files" --strip-components=1
}

is_link_to_kv() {
    [ -L "$1" ] && [ "$(basename "$(readlink "$1")")" = kv ]
}

# Prints the path of an etcd program that a link to kv would replace or hide.
find_real_etcd() {
    for name in $etcd_names; do
        for path in "$root/bin/$name" "$([ -n "${DESTDIR:-}" ] || command -v "$name")"; do
            if { [ -e "$path" ] || [ -L "$path" ]; } && ! is_link_to_kv "$path"; then
                echo "$path"
                return
            fi
        done
    done
}

# Runs ACTION SOURCE TARGET NAME for the manual page and each completion script: each_file ACTION NAME
each_file() {
    $1 "man/$2.1" "man/man1/$2.1" kv
    $1 completions/kv.bash "bash-completion/completions/$2" "$2"
    $1 completions/_kv "zsh/site-functions/_$2" "$2"
    $1 completions/kv.fish "fish/vendor_completions.d/$2.fish" "$2"
}

# The completion scripts of the programs differ only in the name.
copy_file() {
    mkdir -p "$(dirname "$root/share/$2")"
    [ ! -L "$files/$1" ] || fail "$files/$1 is a symbolic link" "Use the archive of a release."
    rm -f "$root/share/$2"
    sed "s/kv/$3/g" "$files/$1" >"$root/share/$2"
}

remove_file() {
    rm -f "$root/share/$2"
}

# Another program can also be called kv. This script installs the manual page together with the binary.
check_own_binary() {
    [ ! -e "$root/bin/kv" ] || [ -n "$(sed -n /etcd/p "$root/share/man/man1/kv.1" 2>/dev/null)" ] ||
        fail "$root/bin/kv was not installed by this script" "Remove it, or choose another directory with --prefix."
}

install_all() {
    # Without a source, the files next to this script are trusted. A directory such as /tmp has those of other users.
    [ -n "$source" ] || { [ -f "$0" ] && [ -f "$files/man/kv.1" ] && [ -z "$(find "$files/." -prune -perm -002)" ]; } ||
        fail "this script is not in an unpacked archive" "Pass an archive or a mirror (see --help)."
    check_own_binary
    [ -f "$binary" ] || fail "there is no binary $binary" \
        "Pass an archive or a mirror (see --help), or build kv with: make build"
    { mkdir -p "$root/bin" 2>/dev/null && [ -w "$root/bin" ]; } ||
        fail "cannot write to $root/bin" "Run this with sudo, or choose another directory with --prefix."

    # A rename replaces the binary atomically, also while a server runs it.
    new=$root/bin/.kv.new
    install -m 755 "$binary" "$new"
    # Files in DESTDIR can be for another architecture.
    [ -n "${DESTDIR:-}" ] || version=$("$new" --version) ||
        fail "the binary does not run on this machine" "Use the archive for $(uname -sm). Nothing was installed."
    mv -f "$new" "$root/bin/kv"
    each_file copy_file kv
    echo "Installed ${version:-kv} as $root/bin/kv"

    # The advice of kv cites these pages.
    if [ -d "$files/docs/guides" ]; then
        mkdir -p "$root/$guides"
        for page in "$files"/docs/guides/*.md; do
            [ -L "$page" ] || install -m 644 "$page" "$root/$guides"
        done
        echo "Installed the guides in $root/$guides"
    fi

    real=$(find_real_etcd)
    if [ "$links" = yes ] && [ -n "$real" ]; then
        echo "Did not link etcd's names to kv, because $real exists"
    elif [ "$links" = yes ]; then
        for name in $etcd_names; do
            ln -sf kv "$root/bin/$name"
            each_file copy_file "$name"
        done
        echo "Linked etcd's names to kv: $etcd_names"
    fi

    [ -z "${DESTDIR:-}" ] || return 0
    case :$PATH: in
    *":$prefix/bin:"*) ;;
    *) echo "Add it to your PATH: export PATH=\"$prefix/bin:\$PATH\"" ;;
    esac
    echo "Start a server with: kv server"
}

uninstall_all() {
    [ -e "$root/bin/kv" ] || fail "kv is not installed in $root" "Pass the --prefix of the installation."
    [ -w "$root/bin" ] || fail "cannot write to $root/bin" "Run this with sudo."
    check_own_binary
    for name in $etcd_names; do
        is_link_to_kv "$root/bin/$name" || continue
        each_file remove_file "$name"
        rm "$root/bin/$name"
    done
    each_file remove_file kv
    rm -f "$root/$guides"/*.md
    rm "$root/bin/kv"
    echo "Removed kv from $root. Data and configuration were kept."
}

main() {
    if [ "$(id -u)" = 0 ]; then prefix=/usr/local; else prefix=$HOME/.local; fi
    action=install_all source='' sha256='' binary='' links=yes version='' new='' files=$(dirname "$0")
    for argument; do
        case $argument in
        --prefix=?*) prefix=${argument#*=} ;;
        --sha256=?*) sha256=${argument#*=} ;;
        --binary=?*) binary=${argument#*=} ;;
        --files=?*) files=${argument#*=} ;;
        --no-etcd-names) links=no ;;
        --uninstall) action=uninstall_all ;;
        -h | --help) usage && exit ;;
        -*) fail "unknown flag $argument" "Write values as --flag=VALUE. Run install.sh --help for usage." ;;
        *)
            [ -z "$source" ] || fail "two sources: $source and $argument" "Pass one archive or mirror."
            source=$argument
            ;;
        esac
    done
    [ -z "$sha256" ] || [ -n "$source" ] || fail "--sha256 needs an archive" "Pass its file name or URL."
    # The shell does not expand the ~ in --prefix=~/kv.
    case $prefix in
    /*) ;;
    \~ | \~/*) prefix=$HOME${prefix#?} ;;
    *) prefix=$PWD/$prefix ;;
    esac

    umask 022
    root=${DESTDIR:-}${prefix%/} scratch=$(mktemp -d)
    trap 'rm -rf "$scratch" ${new:+"$new"}' EXIT
    trap 'exit 1' HUP INT TERM
    [ -z "$source" ] || unpack "$source"
    binary=${binary:-$files/kv}
    $action
}

# The only call is in the last line, so a partly downloaded script does nothing.
main "$@"
