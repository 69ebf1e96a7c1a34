//! etcd's server flags: one table, parsed with the syntax of Go's `flag` package.
//!
//! Each value is type-checked when it is read, whether from the command line, an `ETCD_` variable or a configuration
//! file. [`super::config`] interprets the values and validates their combinations.
//!
//! | | |
//! |---|---|
//! | `table` | all flags and feature gates |
//! | `former` | flag names from earlier releases |
//! | `value` | flag types and their parsers |
//! | `values` | the values of all flags |
//! | `line`, `environment` | the sources of values; for files, see [`crate::config::config_file`] |
//! | `port` | the shorthand `--port` |
//! | `help` | the output of `--help` |

mod environment;
mod former;
mod help;
mod line;
mod port;
mod table;
mod value;
mod values;

pub use self::environment::Conflict;
pub use self::environment::Note;
pub use self::environment::is_shadowed;
pub use self::environment::read_environment;
pub use self::help::USAGE;
pub use self::help::help;
pub use self::help::own_help;
pub use self::line::Refusal;
pub use self::line::Request;
pub use self::line::parse;
pub use self::port::parse_with_port;
pub use self::table::FLAGS;
pub use self::table::Flag;
pub use self::table::GATES;
pub use self::table::Support;
pub use self::table::default;
pub use self::table::find;
pub use self::value::Kind;
pub use self::value::Value;
pub use self::value::parse_value;
pub use self::values::FlagValues;
pub use self::values::FoundFlag;
