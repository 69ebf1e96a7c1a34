//! etcd's server flags: one table, parsed with the syntax of Go's `flag` package.
//!
//! Each value is type-checked when it is read, whether from the command line, an `ETCD_` variable or a configuration
//! file. [`crate::Config`] interprets the values and validates their combinations.
//!
//! | | |
//! |---|---|
//! | `table` | all flags with their fields, and the feature gates |
//! | `former` | flag names from earlier releases |
//! | `value` | flag types and their parsers |
//! | `values` | sets a flag by its name |
//! | `line`, `environment` | the sources of values; for files, see [`crate::config::config_file`] |
//! | `port` | the shorthand `--port` |
//! | `help` | the output of `--help` |
//!
//! clap does not accept a long flag with one dash, and has other error messages than Go.

mod environment;
mod former;
mod help;
mod line;
mod port;
mod table;
mod value;
mod values;

pub(crate) use self::environment::{Conflict, Note, is_shadowed, read_environment};
pub(crate) use self::help::{SHORT_HELP, USAGE, help, own_help};
pub use self::line::{Request, UsageError, parse};
pub use self::port::parse_with_port;
pub use self::table::{Explicit, FLAGS, Flag, FlagValues, Support};
pub(crate) use self::table::{GATES, find};
pub use self::value::Kind;
pub(crate) use self::value::{Value, parse_value};
pub(crate) use self::values::FoundFlag;
