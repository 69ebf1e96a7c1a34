//! What the commands share that talk to a running cluster.
//!
//! [`Globals`] are etcdctl's global flags. A [`Context`] turns them and their variables into clients and an output
//! format. A command that copies a cluster stays with one member, through a [`side::Side`].

mod context;
mod flags;
pub mod side;

pub use context::{Context, Settings, warn_of_distrust};
pub use flags::{GivenFlags, Globals, login, variable_name};
