//! The flags that the startup log shows as entered. No other code uses these values.

use std::time::Duration;

use kv_base::text;
use serde_json::Value;

use super::FlagValues;

#[derive(Clone, Debug)]
pub(crate) struct Logged {
    pub(crate) tick_advance: bool,
    pub(crate) max_snapshots: u64,
    pub(crate) feature_gates: String,
    pub(crate) compaction_mode: String,
    pub(crate) cipher_suites: String,
    pub(crate) priority: String,
    /// The log fields for the `--discovery-*` flags, in the order of the startup log line. They are logged even if
    /// discovery is off.
    pub(crate) discovery: Vec<(&'static str, Value)>,
}

impl Logged {
    pub(crate) fn read(typed: &FlagValues) -> Logged {
        let mut discovery: Vec<(&'static str, Value)> = Vec::new();
        for name in [
            "discovery-dial-timeout",
            "discovery-request-timeout",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
        ] {
            let time = Duration::from_nanos(u64::try_from(typed.duration(name)).unwrap_or(0));
            discovery.push((name, text::format_duration(time).into()));
        }
        for name in [
            "discovery-token",
            "discovery-cert",
            "discovery-key",
            "discovery-cacert",
        ] {
            discovery.push((name, typed.text(name).into()));
        }
        // Log only the user name: `--discovery-user` can include a password, after a colon.
        let user = typed.text("discovery-user").split(':').next();
        discovery.push(("discovery-user", user.into()));
        let name = "discovery-endpoints";
        discovery.push((name, typed.list(name).join(",").into()));
        for name in [
            "discovery-insecure-transport",
            "discovery-insecure-skip-tls-verify",
        ] {
            discovery.push((name, typed.bool(name).into()));
        }
        Logged {
            tick_advance: typed.bool("initial-election-tick-advance"),
            max_snapshots: typed.uint("max-snapshots"),
            feature_gates: typed.list("feature-gates").join(","),
            compaction_mode: typed.text("auto-compaction-mode").to_string(),
            cipher_suites: typed.list("cipher-suites").join(","),
            priority: typed.text("priority").to_string(),
            discovery,
        }
    }
}
