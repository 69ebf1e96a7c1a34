//! A release archive for tests of the installation.

use crate::harness::binary;

pub const SOURCE: &str = env!("CARGO_MANIFEST_DIR");

/// Returns commands that write a release to the current directory. Its `kv` is a script that runs the binary under
/// test, which is too large to compress in a short test.
pub fn create_release() -> String {
    format!(
        r#"name=kv-0.1.0-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
        mkdir $name && cp -r '{SOURCE}'/man '{SOURCE}'/completions '{SOURCE}'/packaging/install.sh $name
        printf '#!/bin/sh\nexec "%s" "$@"\n' '{binary}' >$name/kv && chmod +x $name/kv
        tar -czf $name.tar.gz $name && cp $name/install.sh . && rm -r $name
        sha256sum $name.tar.gz >SHA256SUMS"#,
        binary = binary().display()
    )
}
