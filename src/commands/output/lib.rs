//! Prints the result of a command in the format of `--write-out`.
//!
//! A result that has etcd's formats implements [`Render`]. A command that reports in sentences uses a [`Reporter`].
//! [`TableStyle`] is for the tables that only `kv` has.

mod range;
mod render;
mod reporter;
mod tables;
mod version;

pub use render::{JsonStyle, Page, Render, RenderOptions, list_or_null, render};
pub use reporter::Reporter;
pub use tables::{CONCURRENT_REQUESTS, TableStyle, add_lease};
pub use version::print_version;
