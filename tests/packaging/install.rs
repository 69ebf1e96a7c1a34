//! Tests `install.sh` and `make install`. The guide covers the normal use, and `make test-packaging SUITE=dist` the
//! real archives.

use std::process::Command;

use crate::harness::TempDir;
use crate::harness::release::{SOURCE, create_release};

/// Runs `script` next to a release, and returns its output. The `PATH` has only the directory `tools`, with basic
/// programs: no compiler and no etcd.
fn run(script: &str) -> String {
    let tools = "sh awk basename cat cp curl cut dirname find gzip head id install ln ls mkdir mktemp mv readlink rm \
        sed sha256sum tar uname";
    let script = format!(
        "exec 2>&1\n{}\nmkdir tools; ln -s $(type -P {tools} make cmp) tools; PATH=$PWD/tools\n{script}",
        create_release()
    );
    let dir = TempDir::new("install");
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(dir.path());
    let output = shell.env_remove("MAKEFLAGS").output().expect("a shell");
    let output = String::from_utf8_lossy(&output.stdout);
    output.replace(&dir.path().display().to_string(), "")
}

#[test]
#[ignore = "full set: needs other programs"]
fn archive_that_cannot_be_verified_installs_nothing() {
    let cases = [
        ("echo >>$name.tar.gz", ".", "has the wrong checksum"),
        ("", "--sha256=00 $name.tar.gz", "has the wrong checksum"),
        ("rm SHA256SUMS", "$name.tar.gz", "cannot read ./SHA256SUMS"),
        (": >SHA256SUMS", "$name.tar.gz", "SHA256SUMS does not list"),
        (": >SHA256SUMS", ".", "has no archive for"),
        ("rm $name.tar.gz", ".", "cannot read ./kv-"),
    ];
    for (damage, source, error) in cases {
        let install = format!("sh install.sh --prefix=out {source}");
        let output = run(&format!(
            "{damage}\n{install} || [ -e out ] || echo refused"
        ));
        assert!(output.contains(error), "{output}");
        assert!(output.ends_with("\nrefused\n"), "{output}");
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn mirror_can_be_a_url() {
    let output = run("sh install.sh --prefix=out file://$PWD/ && out/bin/kv --version");
    assert!(output.starts_with("Verified the checksum"), "{output}");
    assert!(output.ends_with("(etcd 3.7.5)\n"), "{output}");
}

#[test]
#[ignore = "full set: needs other programs"]
fn installed_etcd_is_not_replaced_hidden_or_removed() {
    for (path, left) in [("out/bin/etcd", "etcd\n"), ("tools/etcdctl", "")] {
        let output = run(&format!(
            "mkdir -p out/bin; echo real >real; install real {path}
            sh install.sh --prefix=out . >log && sed -n '/names/p' log
            sh install.sh --prefix=out --uninstall >log && cat {path}; ls out/bin"
        ));
        let kept = format!("Did not link etcd's names to kv, because /{path} exists\nreal\n{left}");
        assert_eq!(output, kept);
    }
}

#[test]
#[ignore = "full set: needs other programs"]
fn other_program_called_kv_is_not_run_replaced_or_removed() {
    let output = run(
        "mkdir -p out/bin; echo 'echo it ran' >kv; chmod +x kv; cp kv out/bin
        sh install.sh --prefix=new; sh -s -- --prefix=new <install.sh
        sh install.sh --prefix=out .; sh install.sh --prefix=out --uninstall; cmp kv out/bin/kv",
    );
    assert_eq!(
        output.matches("is not in an unpacked archive").count(),
        2,
        "{output}"
    );
    assert_eq!(
        output.matches("was not installed by this script").count(),
        2,
        "{output}"
    );
    assert!(
        !output.contains("it ran") && !output.contains("cmp"),
        "{output}"
    );
}

#[test]
#[ignore = "full set: needs other programs"]
fn binary_that_does_not_run_leaves_the_installed_one() {
    let output = run("sh install.sh --prefix=out . >log; echo 'exit 1' >broken
        tar -xzf $name.tar.gz; sh $name/install.sh --prefix=out --binary=broken
        ls -A out/bin; out/bin/kv --version");
    assert!(output.starts_with("Error: the binary does not"), "{output}");
    assert!(!output.contains(".kv.new"), "{output}");
    assert!(output.ends_with("(etcd 3.7.5)\n"), "{output}");
}

#[test]
#[ignore = "full set: needs other programs"]
fn make_install_needs_no_compiler_and_uninstall_removes_every_file() {
    let output = run(&format!(
        "tar -xzf $name.tar.gz; make=\"make -s -C {SOURCE} DESTDIR=$PWD/out KV=$PWD/$name/kv\"
        $make install >log; cd out/usr/local; ls bin
        bin/kv completions zsh etcdctl | cmp - share/zsh/site-functions/_etcdctl
        cmp {SOURCE}/man/etcd.1 share/man/man1/etcd.1
        cmp {SOURCE}/docs/guides/outage.md share/doc/kv/docs/guides/outage.md
        $make uninstall >../../../log; find . ! -type d"
    ));
    assert_eq!(output, "benchmark\netcd\netcdctl\netcdutl\nkv\n");
}
