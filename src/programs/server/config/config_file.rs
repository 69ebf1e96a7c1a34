//! The configuration file: YAML or JSON with flag names as keys, applied on top of the defaults.
//!
//! etcd converts the file to JSON and decodes that into a struct. This module has the same resulting rules: keys are
//! case-insensitive, strings must be strings, and a duration is a number of nanoseconds. Some settings are in sections.
//!
//! etcd ignores unknown keys. Here they are an error, because a misspelled `client-transport-security` would start a
//! member without TLS. An unknown key is ignored with a warning only if it is not a section and resembles no known key.

use std::fs;
use std::path::Path;

use kv_cmdline::parse::closest;
use kv_interfaces::{Reason, reason};
use kv_text::go;
use serde_json::Value as Json;
use tracing::warn;

use crate::flags;
use crate::flags::{FLAGS, FlagValues, FoundFlag, Kind, Support, Value};

/// A section of the file: its name, etcd's Go type for it, and each key with its flag. The flag is empty for keys that
/// have no effect here.
struct Section {
    name: &'static str,
    kind: &'static str,
    keys: &'static [(&'static str, &'static str)],
}

const SECTIONS: &[Section] = &[
    Section {
        name: "client-transport-security",
        kind: "embed.securityConfig",
        keys: &[
            ("cert-file", "cert-file"),
            ("key-file", "key-file"),
            ("client-cert-file", "client-cert-file"),
            ("client-key-file", "client-key-file"),
            ("client-cert-auth", "client-cert-auth"),
            ("trusted-ca-file", "trusted-ca-file"),
            ("ca-file", "ca-file"),
            ("auto-tls", "auto-tls"),
            ("allowed-cn", "client-cert-allowed-cn"),
            ("allowed-hostname", "client-cert-allowed-hostname"),
            (
                "skip-client-san-verification",
                "client-skip-client-san-verification",
            ),
        ],
    },
    Section {
        name: "peer-transport-security",
        kind: "embed.securityConfig",
        keys: &[
            ("cert-file", "peer-cert-file"),
            ("key-file", "peer-key-file"),
            ("client-cert-file", "peer-client-cert-file"),
            ("client-key-file", "peer-client-key-file"),
            ("client-cert-auth", "peer-client-cert-auth"),
            ("trusted-ca-file", "peer-trusted-ca-file"),
            ("ca-file", "peer-ca-file"),
            ("auto-tls", "peer-auto-tls"),
            ("allowed-cn", "peer-cert-allowed-cn"),
            ("allowed-hostname", "peer-cert-allowed-hostname"),
            (
                "skip-client-san-verification",
                "peer-skip-client-san-verification",
            ),
        ],
    },
    Section {
        name: "socket-options",
        kind: "transport.SocketOpts",
        keys: &[
            ("reuse-port", "socket-reuse-port"),
            ("reuse-address", "socket-reuse-address"),
        ],
    },
    Section {
        name: "discovery-config",
        kind: "v3discovery.DiscoveryConfig",
        keys: &[
            ("token", "discovery-token"),
            ("client.endpoints", "discovery-endpoints"),
            ("client.request-timeout", "discovery-request-timeout"),
            ("client.dial-timeout", "discovery-dial-timeout"),
            ("client.keepalive-time", "discovery-keepalive-time"),
            ("client.keepalive-timeout", "discovery-keepalive-timeout"),
            ("client.max-request-bytes", ""),
            ("client.max-recv-bytes", ""),
            ("client.secure.cert", "discovery-cert"),
            ("client.secure.key", "discovery-key"),
            ("client.secure.cacert", "discovery-cacert"),
            (
                "client.secure.insecure-transport",
                "discovery-insecure-transport",
            ),
            (
                "client.secure.insecure-skip-tls-verify",
                "discovery-insecure-skip-tls-verify",
            ),
            ("client.auth.username", "discovery-user"),
            ("client.auth.password", "discovery-password"),
        ],
    },
];

/// Settings that are comma-separated strings in the file. etcd decodes them into its `configJSON` struct, so error
/// messages name that struct.
const TEXTS: &[&str] = &["cors", "host-whitelist"];

/// Settings that must be YAML lists, not comma-separated strings.
const LISTS: &[&str] = &["cipher-suites", "log-outputs", "discovery-endpoints"];

/// Reads a file on top of the built-in defaults.
pub fn load(path: &Path) -> Result<FlagValues, Reason> {
    let text = fs::read_to_string(path).map_err(|error| Reason::open(path.display(), &error))?;
    read(&text)
}

/// Resolves YAML merge keys (`<<`). A mapping's own keys take precedence.
fn merge(value: &mut Json) {
    match value {
        Json::Array(items) => items.iter_mut().for_each(merge),
        Json::Object(settings) => {
            settings.values_mut().for_each(merge);
            let others = match settings.remove("<<") {
                Some(Json::Array(others)) => others,
                other => other.into_iter().collect(),
            };
            for (key, value) in others.iter().filter_map(Json::as_object).flatten() {
                settings.entry(key).or_insert_with(|| value.clone());
            }
        }
        _ => {}
    }
}

fn read(text: &str) -> Result<FlagValues, Reason> {
    let mut document: Json = yaml_serde::from_str(text)
        .map_err(|error| format!("error converting YAML to JSON: {}", complaint(&error)))?;
    merge(&mut document);
    // Like etcd, report the first wrong key in alphabetical order.
    document.sort_all_objects();

    let mut typed = FlagValues::default();
    match document {
        Json::Null => {}
        Json::Object(settings) => {
            for (key, value) in &settings {
                if is_foreign(key, value) {
                    warn!(key, "ignoring an unknown key in the configuration file");
                } else {
                    take(&mut typed, key, value)?;
                }
            }
        }
        other => return Err(mismatch(&other, "embed.configYAML", "").into()),
    }
    Ok(typed)
}

fn take(typed: &mut FlagValues, key: &str, value: &Json) -> Result<(), Reason> {
    let name = key.to_lowercase();
    if let Some(section) = SECTIONS.iter().find(|section| section.name == name) {
        return take_section(typed, section, "", value);
    }

    // Pacemaker's agent writes this flag's name at the top. etcd ignores it there, and kv always sets the option.
    let is_in_place = section_of(&name).is_none() || name == "socket-reuse-address";
    let flag = FoundFlag::find(&name).filter(|_| is_in_place);
    let flag = flag.ok_or_else(|| unknown(key))?;
    let is_ignored = matches!(flag, FoundFlag::Flag(flag) if flag.support == Support::Ignored);
    if value.is_null() || is_ignored {
        return Ok(());
    }

    let part = match flag.kind() {
        Kind::Urls => "configJSON",
        _ if TEXTS.contains(&&*name) => "configJSON",
        _ => "Config",
    };
    let place = format!("configYAML.{part}.{name}");
    set(typed, flag, &name, &place, value)
}

/// Reads the settings of a section. `above` is the dotted path of the enclosing keys.
fn take_section(
    typed: &mut FlagValues,
    section: &Section,
    above: &str,
    value: &Json,
) -> Result<(), Reason> {
    let settings = match value {
        Json::Null => return Ok(()),
        Json::Object(settings) => settings,
        _ => {
            let place = format!("configYAML.configJSON.{}{above}", section.name);
            return Err(mismatch(value, section.kind, &place).into());
        }
    };

    for (key, value) in settings {
        let path = format!("{above}{}", key.to_lowercase());
        let below = format!("{path}.");
        let mut keys = section.keys.iter();

        // Up to 3.3, etcd's sample file had the flag name `peer-client-cert-auth` in the peer section.
        let known = keys
            .clone()
            .find(|(key, flag)| *key == path || *flag == path);
        if let Some((_, name)) = known {
            if let Some(flag) = FoundFlag::find(name).filter(|_| !value.is_null()) {
                let kind = section.kind.rsplit('.').next().unwrap_or_default();
                let place = format!("{kind}.configJSON.{}.{path}", section.name);
                set(typed, flag, name, &place, value)?;
            }
        } else if keys.any(|(key, _)| key.starts_with(&below)) {
            take_section(typed, section, &below, value)?;
        } else {
            return Err(unknown_in(section, &path).into());
        }
    }
    Ok(())
}

/// Returns the section and key for a flag that a file can set only in a section.
fn section_of(flag: &str) -> Option<(&'static str, &'static str)> {
    SECTIONS.iter().find_map(|section| {
        let (key, _) = section.keys.iter().find(|(_, name)| *name == flag)?;
        Some((section.name, *key))
    })
}

/// Returns the flag or section whose name is closest to an unknown top-level key.
fn likely(name: &str) -> Option<&'static str> {
    let sections = SECTIONS.iter().flat_map(|section| {
        let flags = section.keys.iter().map(|(_, flag)| *flag);
        flags.chain([section.name])
    });
    let flags = FLAGS.iter().filter(|flag| flag.is_suggested());
    closest(name, flags.map(|flag| flag.name).chain(sections))
}

/// Returns true for an unknown key that is not a section and resembles no known key, so it is probably not a typo.
fn is_foreign(key: &str, value: &Json) -> bool {
    let name = key.to_lowercase();
    FoundFlag::find(&name).is_none() && !value.is_object() && likely(&name).is_none()
}

/// Returns the error for an unknown top-level key, with a suggestion.
fn unknown(key: &str) -> String {
    let likely = likely(&key.to_lowercase());
    let advice = match likely.map(|flag| (flag, section_of(flag))) {
        Some((_, Some((section, key)))) => format!("did you mean {key:?} under {section:?}?"),
        Some((flag, None)) => format!("did you mean {flag:?}?"),
        None => "keys have the names of the server's flags, see --help".into(),
    };
    format!("unknown key {key:?} in the configuration file; {advice}")
}

/// Returns the error for the unknown key `path` in a section, with a suggestion.
fn unknown_in(section: &Section, path: &str) -> String {
    let keys = section.keys.iter().map(|(key, _)| *key);
    let advice = match closest(path, keys.clone()) {
        Some(key) => format!("did you mean {key:?}?"),
        None => format!("known keys: {}", Vec::from_iter(keys).join(", ")),
    };
    format!(
        "unknown key {path:?} under {:?} in the configuration file; {advice}",
        section.name
    )
}

/// Converts YAML 1.1 booleans and numbers, such as `yes` and `1_000`, which YAML 1.2 reads as strings.
fn read_as_before(kind: Kind, value: &Json) -> Option<Json> {
    let text = value.as_str()?;
    match kind {
        Kind::Bool => match text.to_lowercase().as_str() {
            "y" | "yes" | "on" => Some(true.into()),
            "n" | "no" | "off" => Some(false.into()),
            _ => None,
        },
        Kind::Int | Kind::Uint | Kind::Uint32 | Kind::Duration => {
            let digits = text.contains('_').then(|| text.replace('_', ""))?;
            digits.parse::<i64>().ok().map(Json::from)
        }
        _ => None,
    }
}

/// Sets a flag to a value from the file. `place` is the name of etcd's Go struct field, for the message of a type
/// error.
fn set(
    typed: &mut FlagValues,
    flag: FoundFlag,
    name: &str,
    place: &str,
    value: &Json,
) -> Result<(), Reason> {
    let before = read_as_before(flag.kind(), value);
    let value = before.as_ref().unwrap_or(value);
    let wrong = |kind: &str| mismatch(value, kind, place);
    let (int, uint) = match name {
        "quota-backend-bytes" => ("int64", "uint"),
        "snapshot-count" | "snapshot-catchup-entries" => ("int", "uint64"),
        _ => ("int", "uint"),
    };

    let checked = match flag.kind() {
        Kind::Bool => Value::Bool(value.as_bool().ok_or_else(|| wrong("bool"))?),
        Kind::Int => Value::Int(value.as_i64().ok_or_else(|| wrong(int))?),
        // As in etcd, a certificate validity of 0 is the same as a missing key, and means one year.
        Kind::Uint if name == "self-signed-cert-validity" && value.as_u64() == Some(0) => {
            Value::Uint(1)
        }
        Kind::Uint => Value::Uint(value.as_u64().ok_or_else(|| wrong(uint))?),
        Kind::Size if value.is_number() => Value::Uint(value.as_u64().ok_or_else(|| wrong(uint))?),
        Kind::Uint32 => {
            let number = value.as_u64().filter(|number| *number <= u32::MAX.into());
            Value::Uint(number.ok_or_else(|| wrong("uint32"))?)
        }
        Kind::Duration => Value::Duration(value.as_i64().ok_or_else(|| wrong("time.Duration"))?),
        Kind::Unique | Kind::List if value.is_array() => {
            let items = value.as_array().into_iter().flatten();
            let texts = items.map(|item| item.as_str().map(str::to_string));
            Value::List(
                texts
                    .collect::<Option<_>>()
                    .ok_or_else(|| wrong("string"))?,
            )
        }
        _ if LISTS.contains(&name) => return Err(wrong("[]string").into()),
        kind => text(name, kind, value.as_str().ok_or_else(|| wrong("string"))?)?,
    };

    typed.put_known(flag, checked);
    Ok(())
}

/// Parses a string setting like its flag, but with the error messages that etcd has for files.
fn text(name: &str, kind: Kind, given: &str) -> Result<Value, Reason> {
    match (name, given) {
        ("initial-cluster-state", "") => return Ok(Value::Text("new".into())),
        // As in etcd, the file's `v2-deprecation` is ignored and the default applies. The default in 3.5 was `not-yet`.
        ("v2-deprecation", _) => return Ok(Value::Text("write-only".into())),
        // An empty list of allowed origins or hosts allows all of them, as if the setting were missing from the file.
        ("cors" | "host-whitelist", "") => return Ok(Value::List(vec!["*".into()])),
        _ => {}
    }

    flags::parse_value(kind, given).map_err(|reason| match (name, kind) {
        ("initial-cluster-state", _) => {
            reason!("unexpected clusterState {}", go::quote_text(given))
        }
        ("advertise-client-urls", _) => {
            reason.context("unexpected error setting up advertise-peer-urls")
        }
        (name, Kind::Urls) => reason.context(format!("unexpected error setting up {name}")),
        _ => reason,
    })
}

/// Returns Go's error for a value of the wrong type.
fn mismatch(value: &Json, wanted: &str, field: &str) -> String {
    let given = match value {
        Json::Null => "null",
        Json::Bool(_) => "bool",
        Json::Number(_) => "number",
        Json::String(_) => "string",
        Json::Array(_) => "array",
        Json::Object(_) => "object",
    };
    let place = if field.is_empty() {
        "Go value".to_string()
    } else {
        format!("Go struct field {field}")
    };

    format!(
        "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal {given} into {place} of type {wanted}"
    )
}

/// Formats a parse error like Go's YAML library, with its line numbering.
fn complaint(error: &yaml_serde::Error) -> String {
    let text = error.to_string();
    let (problem, context) = text.split_once(", ").unwrap_or((&text, ""));
    let line = |part: &str| -> Option<usize> {
        let (_, place) = part.split_once(" at line ")?;
        place.split(' ').next()?.parse().ok()
    };
    let what = problem.split(" at line ").next().unwrap_or(problem);

    // Go's library counts lines from 0, and omits the number of the first line.
    let at = [context, problem]
        .into_iter()
        .filter_map(line)
        .find(|line| *line > 1);
    match at {
        Some(line) => format!("yaml: line {}: {what}", line - 1),
        None => format!("yaml: {what}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn read(text: &str) -> Result<FlagValues, String> {
        super::read(text).map_err(|reason| reason.text)
    }

    #[test]
    fn settings_are_read_by_the_types_of_their_flags() {
        let text = "\
name: from-file
data-dir:
Listen-Client-Urls: http://127.0.0.1:1,http://127.0.0.1:2
quota-backend-bytes: 4294967296
pre-vote: false
log-outputs: [stderr, a.log]
socket-options:
  reuse-port: true
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
";
        let typed = read(text).expect("a good file");
        assert_eq!(typed.name, "from-file");
        assert!(!typed.explicit.data_dir);
        assert_eq!(typed.listen_client.len(), 2);
        assert_eq!(typed.quota_backend_bytes, 4 << 30);
        assert_eq!(typed.progress_interval.as_nanos(), 5_000_000_000);
        assert_eq!(typed.feature_gates, ["InitialCorruptCheck=true"]);
        assert_eq!(typed.log_outputs, ["stderr", "a.log"]);
        assert!(!typed.pre_vote && typed.reuse_port);
        let json = read(r#"{"name": "j", "max-txn-ops": 3}"#).expect("a good file");
        assert_eq!((&*json.name, json.max_txn_ops), ("j", 3));
        assert!(read("").is_ok());
    }

    #[test]
    fn sections_are_read_and_ignored_flags_are_accepted() {
        let text = "\
snapshot: 5
pre-vote: no
quota-backend-bytes: 8_589_934_592
peer-transport-security:
  client-cert-auth: yes
discovery-config:
  token: t
  client:
    endpoints: [a:1]
    secure: {insecure-transport: off}
";
        let typed = read(text).expect("a good file");
        assert!(!typed.pre_vote);
        assert!(typed.peer_client_cert_auth);
        assert_eq!(typed.quota_backend_bytes, 8 << 30);
        assert_eq!(typed.discovery_token, "t");
        assert_eq!(typed.discovery_endpoints, ["a:1"]);
        assert!(!typed.discovery_insecure_transport);
    }

    #[test]
    fn merged_keys_do_not_replace_explicit_ones() {
        let text = "\
peer-transport-security: &common {key-file: k, client-cert-auth: true}
client-transport-security:
  cert-file: own
  <<: [*common, {cert-file: other, trusted-ca-file: ca}]
<<: {name: n}
";
        let typed = read(text).expect("a good file");
        let texts = [
            typed.cert_file,
            typed.key_file,
            typed.trusted_ca_file,
            typed.name,
        ];
        assert_eq!(texts, ["own", "k", "ca", "n"]);
        assert!(typed.client_cert_auth);
    }

    /// The file that RKE2 writes, with the flag names of etcd 3.5.
    #[test]
    fn the_rke2_file_is_accepted_unchanged() {
        let text = "\
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /tls/server-client.crt
  client-cert-auth: true
  key-file: /tls/server-client.key
  trusted-ca-file: /tls/server-ca.crt
data-dir: /var/lib/rancher/rke2/server/db/etcd
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: node-1=https://10.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: node-1
peer-transport-security:
  cert-file: /tls/peer-server-client.crt
  client-cert-auth: true
  key-file: /tls/peer-server-client.key
  trusted-ca-file: /tls/peer-ca.crt
snapshot-count: 10000
";
        let typed = read(text).expect("a good file");
        let config = Config::check(&typed).expect("a good configuration");
        assert_eq!(config.progress_interval.as_secs(), 5);
        assert!(config.gates.initial_corrupt_check);
        let warnings = crate::config::warnings(&typed);
        let renamed = warnings
            .iter()
            .filter(|warning| warning.contains("was renamed"));
        assert_eq!(renamed.count(), 2);
    }

    #[test]
    fn unknown_keys_are_rejected_with_the_likely_name() {
        let cases = [
            (
                "client-transport-securty: {cert-file: a}",
                "did you mean \"client-transport-security\"?",
            ),
            (
                "qouta-backend-bytes: 5",
                "did you mean \"quota-backend-bytes\"?",
            ),
            ("nme:", "did you mean \"name\"?"),
            (
                "initial_cluster_state: new",
                "did you mean \"initial-cluster-state\"?",
            ),
            // Flags that are valid only in a section.
            (
                "cert-file: a",
                "did you mean \"cert-file\" under \"client-transport-security\"?",
            ),
            (
                "peer-client-cert-auth: true",
                "did you mean \"client-cert-auth\" under \"peer-transport-security\"?",
            ),
            (
                "peer-transport-security: {crt-file: a}",
                "unknown key \"crt-file\" under \"peer-transport-security\" in the configuration file; did you mean \"cert-file\"?",
            ),
            (
                "discovery-config: {client: {secure: {ca: a}}}",
                "unknown key \"client.secure.ca\" under \"discovery-config\"",
            ),
        ];
        for (text, wanted) in cases {
            let error = read(text).expect_err(text);
            assert!(error.contains(wanted), "{text}: {error}");
        }
        assert!(read("trusted-ca: {file: a}").is_err());
        assert!(read("unknown-key: ignored").is_ok());
    }

    /// A file can name every flag since etcd 3.3, either at the top level or in a section.
    #[test]
    fn keys_of_earlier_releases_are_accepted() {
        let former = include_str!("former-flags.txt").lines();
        let former = former.filter_map(|row| row.split_once(" --")?.1.split('=').next());
        for name in former.chain(FLAGS.iter().map(|flag| flag.name)) {
            let text = match section_of(name) {
                Some((section, key)) => {
                    let below = key.replace('.', ": {");
                    let end = "}".repeat(key.matches('.').count() + 1);
                    format!("{section}: {{{below}: {end}")
                }
                None => format!("{name}:"),
            };
            assert_eq!(read(&text).err(), None, "{text}");
        }
        // Keys that are not the name of any flag.
        let text = "\
experimental-snapshot-catch-up-entries: 5
v2-deprecation: not-yet
client-transport-security: {ca-file: , skip-client-san-verification: true}
peer-transport-security: {ca-file: a, peer-client-cert-auth: false}
discovery-config: {client: {max-request-bytes: 5}}
";
        let typed = read(text).expect("a good file");
        assert_eq!(typed.catchup_entries, 5);
        assert_eq!(typed.peer_trusted_ca_file, "a");
        assert!(!typed.peer_client_cert_auth);
    }

    #[test]
    fn the_example_starts_a_member() {
        let mut typed = read(include_str!("../../../../packaging/kv.yaml")).expect("a good file");
        crate::config::use_default_host(&mut typed, None);
        let config = Config::check(&typed).expect("a good configuration");
        assert_eq!(config.name, "192.0.2.11");
        assert!(config.bootstrap_members(&|_| None).is_ok());
    }

    #[test]
    fn invalid_files_are_rejected_with_etcd_messages() {
        let cases = [
            (
                "name: 12",
                "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal number into Go struct field configYAML.Config.name of type string",
            ),
            (
                "corrupt-check-time: 10m",
                "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go struct field configYAML.Config.corrupt-check-time of type time.Duration",
            ),
            (
                "name: [\n",
                "error converting YAML to JSON: yaml: line 1: did not find expected node content",
            ),
            (
                "initial-cluster-state: old",
                "unexpected clusterState \"old\"",
            ),
            (
                "advertise-client-urls: ftp://a:1",
                "unexpected error setting up advertise-peer-urls: URL scheme must be http, https, unix, or unixs: ftp://a:1",
            ),
            ("feature-gates: Foo=true", "unrecognized feature gate: Foo"),
            (
                "client-transport-security: 1",
                "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal number into Go struct field configYAML.configJSON.client-transport-security of type embed.securityConfig",
            ),
            (
                "log-outputs: stderr",
                "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal string into Go struct field configYAML.Config.log-outputs of type []string",
            ),
        ];
        for (text, message) in cases {
            assert_eq!(read(text).err(), Some(message.to_string()), "{text}");
        }
    }
}
