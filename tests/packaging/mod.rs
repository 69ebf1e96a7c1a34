//! What a release contains: the static binary, the install script, the manifest, completions and man pages.

pub mod generated_files;
pub mod install;
pub mod manifest;
pub mod static_binary;
