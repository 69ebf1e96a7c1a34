//! Makes `cargo test -p CRATE` select the same features as `cargo test`, so that no dependency is compiled again.
//!
//! Cargo enables only the features that the selected crates need. So the tests of each crate depend on this empty one,
//! which needs them all. The test `packaging::features` fails if a library is missing in its manifest.
