//! What a release contains: the static binary, the install script, the manifest, completions and man pages.

mod features;
mod generated_files;
mod install;
mod manifest;
mod static_binary;
