//! What a release contains: the static binary, the install script, the manifest, completions and man pages.

mod docker_context;
mod features;
mod generated_files;
mod install;
mod layers;
mod manifest;
#[cfg(target_env = "gnu")]
mod static_binary;
mod toolchains;
