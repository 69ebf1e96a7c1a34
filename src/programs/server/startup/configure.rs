//! Builds the validated configuration from flags and the environment, or from a file. Also sets up logging and the
//! memory limit. No code changes the configuration after [`configure`] has returned it.

use std::path::Path;

use kv_cmdline::Voice;
use kv_interfaces::{Fault, RECOVER_LOSS, Reason};
use kv_runtime::telemetry::raw;
use kv_runtime::{process_memory, telemetry};
use tracing::{info, warn};

use crate::config::{Config, LogRefusal, config_file};
use crate::flags::{Conflict, FlagValues, Note};
use crate::{config, flags, v2_proxy};

/// A configuration error that prevents the server from starting.
pub(crate) enum ConfigError {
    /// An unknown log level. etcd panics in this case.
    Level(String),
    /// The named environment variable sets a flag that is also on the command line.
    Shadowed(String),
    Flags(Reason),
    /// The data directory does not fit the role of this process.
    DataDir(Fault),
}

/// The final configuration, and the role in which the process starts.
pub(crate) struct Configured {
    pub(crate) config: Config,
    /// True if the process runs as a v2 proxy instead of a member.
    pub(crate) is_proxy: bool,
}

/// Returns the environment variables of this process, except those that are not valid UTF-8.
pub(crate) fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Logs the command line and returns the error. Use it for errors that occur before the command line is logged.
fn early(reason: Reason) -> ConfigError {
    log_command_line();
    ConfigError::Flags(reason)
}

pub(crate) fn log_command_line() {
    let words = kv_text::secrets::redact_arguments(std::env::args());
    info!(args = ?raw(words), "Running: ");
}

/// Adds the environment variables to the flags, or replaces the flags with a configuration file, and validates them.
pub(crate) fn configure(
    voice: Voice,
    typed: FlagValues,
    environment: Vec<(String, String)>,
    is_at_terminal: bool,
) -> Result<Configured, ConfigError> {
    let typed = match config_file(&typed, &environment) {
        Some(path) => {
            let mut file = from_file(&path)?;
            // These are commands for one start, so they do not belong in the file.
            file.init |= typed.init;
            file.raise_revision |= typed.raise_revision;
            file.recover = typed.recover;
            file.recover_from = typed.recover_from;
            file.recover_strict |= typed.recover_strict;
            file.config_file = path;

            // etcd ignores this flag beside a file, so an old service may still have it. `--raise-revision` is not etcd's.
            if voice == Voice::Own || typed.raise_revision {
                file.force_new_cluster |= typed.force_new_cluster;
            } else if typed.force_new_cluster && !file.force_new_cluster {
                warn!(
                    "as in etcd, --force-new-cluster is ignored beside --config-file; to recover from a lost quorum, use \
                     --recover instead. {RECOVER_LOSS}"
                );
            }
            file
        }
        None => from_environment(typed, environment, is_at_terminal)?,
    };

    let logging = config::logging(&typed).map_err(|refusal| match refusal {
        LogRefusal::Level(_) => ConfigError::Level(refusal.to_string()),
        LogRefusal::Flags(reason) => early(reason.into()),
    })?;
    let given = &typed.explicit;
    let has_log_flag = given.logger || given.log_outputs || given.log_level || given.log_format;
    let keeps_terminal_log = is_at_terminal && !has_log_flag;
    if !keeps_terminal_log && let Err(error) = telemetry::configure(logging) {
        return Err(early(Reason::os(&error)));
    }

    process_memory::check_limit(typed.memory_limit).map_err(|text| early(text.into()))?;
    let checked = Config::check(&typed);
    if let Ok(config) = &checked {
        let default_warnings = config::default_warnings(&typed, voice);
        let default_warnings = default_warnings.iter().filter(|_| !telemetry::is_plain());
        for warning in default_warnings.chain(&config::warnings(&typed)) {
            warn!("{warning}");
        }
        for warning in config.ignored_security_flags() {
            warn!("{warning}");
        }
    }

    log_command_line();
    complete(checked.map_err(ConfigError::Flags)?).map_err(ConfigError::DataDir)
}

/// Builds the final configuration from the checked flags, this machine's memory and the contents of the data directory.
fn complete(mut config: Config) -> Result<Configured, Fault> {
    let limit = kv_overload::set_limit(Some(config.memory_limit).filter(|bytes| *bytes > 0));
    config.flags.cache_bytes = config.cache_bytes.min(limit / 4);

    let is_proxy = v2_proxy::is_wanted(&config)?;
    Ok(Configured { config, is_proxy })
}

fn config_file(typed: &FlagValues, environment: &[(String, String)]) -> Option<String> {
    let variable = environment
        .iter()
        .find(|(key, _)| key == "ETCD_CONFIG_FILE");
    let paths = [Some(&typed.config_file), variable.map(|(_, path)| path)];
    paths
        .into_iter()
        .flatten()
        .find(|path| !path.is_empty())
        .cloned()
}

fn from_file(path: &str) -> Result<FlagValues, ConfigError> {
    info!(
        path,
        "loaded server configuration, other configuration command line flags and environment variables will be ignored if provided"
    );
    let mut typed = config_file::load(Path::new(path)).map_err(early)?;
    use_default_host(&mut typed);
    Ok(typed)
}

fn use_default_host(typed: &mut FlagValues) {
    let host = config::default_host();
    if config::use_default_host(typed, host.as_deref()) {
        info!(
            host = host.unwrap_or_default(),
            "detected default host for advertise"
        );
    }
}

/// Sets flags from environment variables. If both a flag and its variable are set, the flag wins at a terminal: the
/// user has just typed it and sees the warning. In a service or a script, the conflict is an error as in etcd.
fn from_environment(
    mut typed: FlagValues,
    mut environment: Vec<(String, String)>,
    is_at_terminal: bool,
) -> Result<FlagValues, ConfigError> {
    let is_overridden = |name: &str| is_at_terminal && flags::is_shadowed(&typed, name);
    for (name, _) in environment.extract_if(.., |(name, _)| is_overridden(name)) {
        warn!("a flag overrides {name}; without a terminal, this is an error");
    }

    match flags::read_environment(&mut typed, &environment) {
        Ok(notes) => notes.into_iter().for_each(note),
        Err(Conflict::Shadowed(name)) => return Err(ConfigError::Shadowed(name)),
        Err(Conflict::Invalid(reason)) => return Err(early(reason)),
    }

    config::derive_defaults(&mut typed);
    use_default_host(&mut typed);
    Ok(typed)
}

fn note(note: Note) {
    match note {
        Note::Used { name, value } => info!(
            "variable-name" = name,
            "variable-value" = value,
            "recognized and used environment variable"
        ),
        Note::Unknown(pair) => warn!(
            "environment-variable" = pair,
            "unrecognized environment variable"
        ),
        Note::Unset => warn!(
            "environment-variable" = "ETCD_VERSION",
            "cannot set special environment variable"
        ),
    }
}
