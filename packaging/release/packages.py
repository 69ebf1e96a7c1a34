"""Builds the .deb and .rpm packages, with dpkg-deb and rpmbuild.

A package contains no program with an etcd name, so it can be installed next to etcd. It never starts or restarts the
service: a member that starts before it is configured creates its own cluster, and members must restart one at a time.
"""

import email.utils
import gzip
import hashlib
import os
import subprocess
import time
from pathlib import Path

SUMMARY = "distributed key-value store that is compatible with etcd"
DESCRIPTION = """\
kv keeps configuration, locks and the objects of Kubernetes consistent on
several servers. One static binary is the server, the client and the proxy."""
COPYRIGHT = """\
Copyright {year} the authors of kv

kv is licensed under Apache 2.0: /usr/share/common-licenses/Apache-2.0
It contains glibc, under the LGPL 2.1: /usr/share/common-licenses/LGPL-2.1
THIRD-PARTY-LICENSES in this directory lists all linked libraries.
"""
CHANGELOG = """\
kv ({version}-1) stable; urgency=medium

  * Release {version}. See CHANGELOG.md.

 -- {maintainer}  {date}
"""
LINTIAN_OVERRIDES = """\
# The YAML parser is a Rust translation of libyaml, with the same error messages.
kv: embedded-library libyaml [usr/bin/kv]
# The function names let operators profile a member with perf.
kv: unstripped-binary-or-object [usr/bin/kv]
# The binary is static and position-independent, which looks like a shared library.
kv: shared-library-lacks-prerequisites [usr/bin/kv]
# The other documents link to this name.
kv: wrong-name-for-upstream-changelog [usr/share/doc/kv/CHANGELOG.md]
# This is no upload to Debian, so there is no bug to close.
kv: initial-upload-closes-no-bugs *
"""
CONFIG = "/etc/kv/kv.yaml"

ADD_USER = """\
getent group kv >/dev/null || groupadd --system kv
getent passwd kv >/dev/null ||
    useradd --system --gid kv --home-dir /var/lib/kv --no-create-home --shell /usr/sbin/nologin kv
"""
RELOAD = "if [ -d /run/systemd/system ]; then systemctl daemon-reload || true; fi\n"
STOP = "if [ -d /run/systemd/system ]; then systemctl disable --now kv-archive.service kv.service || true; fi\n"

CONTROL = """\
Package: kv
Version: {version}-1
Architecture: {architecture}
Maintainer: {maintainer}
Installed-Size: {kib}
Depends: passwd
Section: database
Priority: optional
Description: {summary}
 {description}
"""

SPEC = """\
Name: kv
Version: {version}
Release: 1
Summary: {summary}
License: Apache-2.0
Packager: {maintainer}
AutoReqProv: no
Requires(pre): /usr/sbin/useradd, /usr/sbin/groupadd

%description
{description}

%pre
{add_user}
%post
{reload}
%preun
[ "$1" = 0 ] || exit 0
{stop}
%postun
{reload}
%files
%dir /etc/kv
%config(noreplace) {config}
%doc /usr/share/doc/kv
{files}
"""

# The package must not depend on the machine and the time of the build.
RPM_MACROS = [
    "_buildhost kv",
    "use_source_date_epoch_as_buildtime 1",
    "clamp_mtime_to_source_date_epoch 1",
    "source_date_epoch_from_changelog 0",
    "_build_id_links none",
    "_binary_payload w6.gzdio",
]


def write(path, content, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)


def files(root):
    return sorted(path for path in root.rglob("*") if path.is_file())


def stage(root, binary, documents):
    """Creates the files of a package under `root`."""
    flags = ["--files=.", "--prefix=/usr", "--no-etcd-names", f"--binary={binary}"]
    subprocess.run(["env", f"DESTDIR={root}", "packaging/install.sh", *flags], check=True, stdout=subprocess.DEVNULL)
    page = root / "usr/share/man/man1/kv.1"
    write(page.with_name("kv.1.gz"), gzip.compress(page.read_bytes(), mtime=0))
    page.unlink()
    write(root / "usr/lib/systemd/system/kv.service", Path("packaging/kv.service").read_bytes())
    write(root / "usr/lib/systemd/system/kv-archive.service", Path("packaging/kv-archive.service").read_bytes())
    write(root / CONFIG[1:], Path(__file__).with_name("kv.yaml").read_bytes())
    for name, content in documents.items():
        write(root / "usr/share/doc/kv" / name, content)


def package_version(version):
    """In both formats, 1.0.0~rc.1 sorts before 1.0.0."""
    return version.replace("-", "~")


def add_debian_documents(root, version, maintainer):
    """Adds the files that Debian's policy requires."""
    seconds = int(os.environ["SOURCE_DATE_EPOCH"])
    changelog = CHANGELOG.format(version=version, maintainer=maintainer, date=email.utils.formatdate(seconds))
    write(root / "usr/share/doc/kv/changelog.Debian.gz", gzip.compress(changelog.encode(), mtime=0))
    write(root / "usr/share/doc/kv/copyright", COPYRIGHT.format(year=time.gmtime(seconds).tm_year).encode())
    write(root / "usr/share/lintian/overrides/kv", LINTIAN_OVERRIDES.encode())


def deb(root, out, version, architecture, maintainer):
    # Debian's zsh reads the completions of packages from another directory.
    (root / "usr/share/zsh/site-functions").rename(root / "usr/share/zsh/vendor-completions")
    add_debian_documents(root, package_version(version), maintainer)
    control = CONTROL.format(
        version=package_version(version), architecture=architecture, maintainer=maintainer, summary=SUMMARY,
        kib=sum(path.stat().st_size // 1024 + 1 for path in files(root)), description=DESCRIPTION.replace("\n", "\n "),
    )
    write(root / "DEBIAN/control", control.encode())
    sums = (f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(root)}\n" for path in files(root / "usr"))
    write(root / "DEBIAN/md5sums", "".join(sums).encode())
    write(root / "DEBIAN/conffiles", f"{CONFIG}\n".encode())
    scripts = {"postinst": ADD_USER + RELOAD, "prerm": '[ "$1" = remove ] || exit 0\n' + STOP, "postrm": RELOAD}
    for name, script in scripts.items():
        write(root / "DEBIAN" / name, f"#!/bin/sh\nset -e\n{script}".encode(), 0o755)
    build = ["dpkg-deb", "--root-owner-group", "-Zgzip", "-z6", "--build", root, out]
    subprocess.run(build, check=True, stdout=subprocess.DEVNULL)


def rpm(root, out, version, architecture, maintainer):
    paths = (f"/{path.relative_to(root)}" for path in files(root / "usr"))
    spec = root.with_name("kv.spec")
    spec.write_text(SPEC.format(
        version=package_version(version), maintainer=maintainer, summary=SUMMARY, description=DESCRIPTION,
        add_user=ADD_USER, reload=RELOAD, stop=STOP, config=CONFIG,
        files="\n".join(path for path in paths if not path.startswith("/usr/share/doc/")),
    ))
    macros = [*RPM_MACROS, f"_topdir {root.parent}", f"_rpmdir {out.parent}", f"_rpmfilename {out.name}"]
    build = ["rpmbuild", "-bb", "--quiet", f"--target={architecture}-linux", f"--buildroot={root}", spec]
    subprocess.run(build + [f"--define={macro}" for macro in macros], check=True)
