//! The output of the `version` commands.

use kv_cmdline::Failure;
use kv_cmdline::about::{API_VERSION, VERSION};
use serde_json::json;

use crate::reporter::Reporter;

/// Prints the release of etcd that the program `name` replaces. JSON also has kv's own version.
pub fn print_version(name: &str, reporter: Reporter) -> Result<(), Failure> {
    let text = format!("{name} version: {VERSION}\nAPI version: {API_VERSION}");
    let json = json!({ "kv": env!("CARGO_PKG_VERSION"), "etcd": VERSION, "api": API_VERSION });
    reporter.result(text, json)
}
