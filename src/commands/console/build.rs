//! Lists the files of the web console, so that the binary contains them.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

const PAGE: &str = "page";

/// Writes a Rust expression with the name and the content of each file of the console's page.
fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PAGE}");

    let mut rows = Vec::new();
    for entry in fs::read_dir(PAGE)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if [".html", ".css", ".js", ".svg"]
            .iter()
            .any(|suffix| name.ends_with(suffix))
        {
            let path = format!(r#"concat!(env!("CARGO_MANIFEST_DIR"), "/{PAGE}/{name}")"#);
            rows.push(format!("({name:?}, include_bytes!({path})),"));
        }
    }

    rows.sort();
    let out = PathBuf::from(env::var("OUT_DIR")?).join("page.rs");
    Ok(fs::write(out, format!("&[{}]", rows.concat()))?)
}
