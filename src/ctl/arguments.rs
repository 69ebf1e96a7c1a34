//! The positional arguments of commands. Each command checks their number itself, to print etcdctl's message.

use std::ffi::OsString;

use clap::Args;
use kv_cli::failure::Failure;

/// The arguments of a command that has no flags.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    // The command's usage line names them.
    #[arg(hide = true)]
    pub(crate) words: Vec<OsString>,
}

/// Returns `N` arguments as text. Fails with `message` if there are more or fewer.
pub(crate) fn exactly<const N: usize>(
    words: &[OsString],
    message: &str,
) -> Result<[String; N], Failure> {
    let texts = words.iter().map(|word| word.to_string_lossy().into_owned());
    let texts = Vec::from_iter(texts).try_into();
    texts.map_err(|_| Failure::args(message))
}
