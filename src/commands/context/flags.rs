//! The global flags, their `ETCDCTL_` environment variables, and the resulting client configuration.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::{Arg, Args, Command};
use kv_cmdline::definition::Kind;
use kv_cmdline::parse::Line;
use kv_cmdline::{Exit, Failure, OWN, Voice, definition};
use kv_net::{Dialer, tls};
use kv_runtime::telemetry::{Level, tool};
use kv_text::{format_duration, go, secrets};

/// Valid variables that have no corresponding flag.
const OTHER_VARIABLES: &[&str] = &[
    "ETCDCTL_API",
    "ETCDCTL_WATCH_KEY",
    "ETCDCTL_WATCH_RANGE_END",
];

/// The log field that names an environment variable.
const VARIABLE: &str = "environment-variable";

/// The global flags.
#[derive(Clone, Debug, Args)]
pub struct Globals {
    /// Connect to these members: host:port or URLs, separated by commas
    #[arg(long, global = true, value_name = "URLS", default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    pub endpoints: Vec<String>,

    /// Print as simple, table, json, fields or protobuf. json has keys and values in base64
    #[arg(
        long,
        short = 'w',
        global = true,
        value_name = "FORMAT",
        default_value = "simple"
    )]
    pub write_out: String,

    /// Print each byte of keys and values in hexadecimal
    #[arg(long, global = true)]
    pub hex: bool,

    /// With auto, show JSON, gzip and Kubernetes values in a readable form
    #[arg(long, global = true, value_name = "MODE", default_value = "none", value_parser = ["auto", "none"], help_heading = OWN)]
    pub decode: String,

    /// Wait this long for a login, and for the first renewal of a lease
    #[arg(long, global = true, value_name = "DURATION", default_value = "2s", value_parser = go::parse_duration)]
    pub dial_timeout: Duration,

    /// Wait this long for each response. A write that times out may still be applied
    #[arg(long, global = true, value_name = "DURATION", default_value = "5s", value_parser = go::parse_duration)]
    pub command_timeout: Duration,

    /// Ping the member at this interval while a request is open
    #[arg(long, global = true, value_name = "DURATION", default_value = "2s", value_parser = go::parse_duration)]
    pub keepalive_time: Duration,

    /// Close the connection if a ping has no reply for this long
    #[arg(long, global = true, value_name = "DURATION", default_value = "6s", value_parser = go::parse_duration)]
    pub keepalive_timeout: Duration,

    /// Refuse to send a larger request; 0 means 2 MiB. The server has its own limit
    #[arg(long, global = true, value_name = "BYTES", default_value = "0")]
    pub max_request_bytes: i64,

    /// Reject a larger response; 0 means 2 GiB
    #[arg(long, global = true, value_name = "BYTES", default_value = "0")]
    pub max_recv_bytes: i64,

    /// Print settings and connection events on standard error
    #[arg(long, global = true)]
    pub debug: bool,

    /// Connect without TLS unless an endpoint or a certificate asks for it
    #[arg(long, global = true, value_name = "BOOL", default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    pub insecure_transport: bool,

    /// Also use the SRV records of members without TLS
    #[arg(long, global = true, value_name = "BOOL", default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    pub insecure_discovery: bool,

    /// Accept any server certificate; unsafe outside of tests
    #[arg(long, global = true)]
    pub insecure_skip_tls_verify: bool,

    /// Verify the members with these CA certificates
    #[arg(long, global = true, value_name = "FILE", default_value = "")]
    pub cacert: String,

    /// Present this client certificate; needs --key
    #[arg(long, global = true, value_name = "FILE", default_value = "")]
    pub cert: String,

    /// Read the private key of --cert from this file
    #[arg(long, global = true, value_name = "FILE", default_value = "")]
    pub key: String,

    /// Connect as root with the key file of the cluster, instead of --cacert, --cert and --key
    #[arg(long, global = true, value_name = "FILE", default_value = "", help_heading = OWN)]
    pub cluster_key_file: String,

    /// Log in as NAME or NAME:PASSWORD; prompts for a missing password
    #[arg(long, global = true, value_name = "NAME", default_value = "")]
    pub user: String,

    /// Log in with this password; --user is then only a name
    #[arg(long, global = true, value_name = "PASSWORD", default_value = "")]
    pub password: String,

    /// Send this JSON Web Token instead of logging in
    #[arg(long, global = true, value_name = "TOKEN", default_value = "")]
    pub auth_jwt_token: String,

    /// Find the endpoints in the DNS SRV records of this domain
    #[arg(
        long,
        short = 'd',
        global = true,
        value_name = "DOMAIN",
        default_value = ""
    )]
    pub discovery_srv: String,

    /// Append this to the SRV service name, to select one of several clusters
    #[arg(long, global = true, value_name = "SUFFIX", default_value = "")]
    pub discovery_srv_name: String,

    /// Each of etcdctl's settings as an environment variable, in alphabetical order.
    #[arg(skip)]
    pub variables: Vec<String>,
}

/// The flags from the command line, by long name, with values normalised for clap.
pub type GivenFlags = BTreeMap<String, Vec<OsString>>;

impl Globals {
    /// Merges the command line flags with the environment variables. Called once, before a client is created.
    ///
    /// For the `endpoint` commands, `--cluster` also has a variable.
    pub fn read(
        typed: &GivenFlags,
        env: &BTreeMap<String, String>,
        endpoint_group: bool,
        voice: Voice,
    ) -> Result<Globals, Failure> {
        let command = Globals::augment_args(Command::new("etcdctl"));
        let mut known: BTreeMap<String, Arg> = BTreeMap::new();
        for flag in command.get_arguments() {
            let name = flag.get_long().unwrap_or_default();
            known.insert(name.to_string(), flag.clone());
        }
        if endpoint_group {
            let switch = Arg::new("cluster").action(clap::ArgAction::SetTrue);
            known.insert("cluster".to_string(), switch);
        }

        let mut line = Line::new(vec![&command]);
        line.flags = merge(&known, typed, env, voice)?;
        line.flags.remove("cluster");
        let mut globals: Globals = line.to_command()?;
        if line.flags.get("endpoints").is_some_and(Vec::is_empty) {
            // An explicitly empty list does not fall back to the default.
            globals.endpoints.clear();
        }

        let mut flags = definition::flags(&line.path);
        flags.sort_by_key(|flag| flag.get_long());
        globals.variables = Vec::from_iter(flags.iter().map(|flag| assignment(flag, &line.flags)));
        Ok(globals)
    }

    /// Builds the client configuration.
    pub fn config(&self, typed: &GivenFlags) -> Result<kv_client::Config, Failure> {
        let (dialer, tls) = self.tls(typed)?;
        let bytes = |limit: i64| usize::try_from(limit).ok().filter(|limit| *limit > 0);
        let (user, password) = login(&self.user, &self.password);
        let endpoints = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_string());

        Ok(kv_client::Config {
            endpoints: endpoints.filter(|endpoint| !endpoint.is_empty()).collect(),
            dial_timeout: self.dial_timeout,
            request_timeout: Some(self.command_timeout),
            refused_limit: None,
            keepalive: kv_client::Keepalive {
                interval: self.keepalive_time,
                timeout: self.keepalive_timeout,
                ..kv_client::Keepalive::default()
            },
            dialer,
            tls,
            max_send_bytes: bytes(self.max_request_bytes),
            max_receive_bytes: bytes(self.max_recv_bytes),
            user,
            password,
            token: Some(self.auth_jwt_token.clone()).filter(|token| !token.is_empty()),
            ..kv_client::Config::new(Vec::<String>::new())
        })
    }

    /// Returns true if a user name was given without a password, so that a prompt is needed.
    pub fn needs_password(&self) -> bool {
        !self.user.is_empty()
            && self.password.is_empty()
            && self.auth_jwt_token.is_empty()
            && !self.user.contains(':')
    }

    fn tls(&self, typed: &GivenFlags) -> Result<(Dialer, bool), Failure> {
        for (name, path) in [
            ("cert", &self.cert),
            ("key", &self.key),
            ("cacert", &self.cacert),
        ] {
            if path.is_empty() && typed.contains_key(name) {
                return Err(Failure::args(format!(
                    "empty string is passed to --{name} option"
                )));
            }
        }

        let options = tls::Options {
            skip_verify: self.insecure_skip_tls_verify,
            cluster_key: tls::Issuance::for_command(&self.cluster_key_file, !self.user.is_empty()),
            // With secure discovery, the servers' certificates must be valid for the SRV domain.
            server_name: if self.insecure_discovery {
                String::new()
            } else {
                self.discovery_srv.clone()
            },
            ..tls::Options::from_files(&self.cert, &self.key, &self.cacert)
        };
        let (dialer, needs_tls) = Dialer::of_user(options).map_err(Failure::args)?;
        Ok((dialer, needs_tls || !self.insecure_transport))
    }
}

/// Returns the user name and the password from the values of their flags. The first may also hold both.
pub fn login(user: &str, password: &str) -> (Option<String>, Option<String>) {
    let some = |text: &str| Some(text.to_string()).filter(|text| !text.is_empty());
    let both = user.split_once(':').filter(|_| password.is_empty());
    let (user, password) = both.unwrap_or((user, password));
    (some(user), some(password))
}

/// Returns the name of a flag's environment variable.
pub fn variable_name(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}

/// Formats the value of a flag as an environment variable.
fn assignment(flag: &Arg, given: &GivenFlags) -> String {
    let name = flag.get_long().unwrap_or_default();
    let defaults = Vec::from_iter(flag.get_default_values().iter().map(OsString::from));
    let value = given.get(name).unwrap_or(&defaults).join(OsStr::new(","));
    let value = value.to_string_lossy();
    let value = match Kind::of(flag) {
        Kind::Bool => (value == "true").to_string(),
        Kind::Duration => format_duration(go::parse_duration(&value).unwrap_or_default()),
        Kind::List => format!("[{value}]"),
        _ => value.into(),
    };
    secrets::assignment(&variable_name(name), &value)
}

/// Adds the values of environment variables to the typed flags. If both are set, `kv` uses the flag and `etcdctl` fails.
fn merge(
    known: &BTreeMap<String, Arg>,
    typed: &GivenFlags,
    env: &BTreeMap<String, String>,
    voice: Voice,
) -> Result<GivenFlags, Failure> {
    let mut merged: GivenFlags = typed.clone();
    merged.retain(|name, _| known.contains_key(name));

    let mut variables = Vec::new();
    for (name, flag) in known {
        let variable = variable_name(name);
        if let Some(value) = env.get(&variable) {
            if typed.contains_key(name) {
                if voice == Voice::Etcd {
                    return Err(conflict(&variable));
                }
                variables.push(variable);
                continue;
            }
            if value.is_empty() {
                continue;
            }

            match definition::values(flag, value.as_ref(), voice) {
                Ok(values) => drop(merged.insert(name.clone(), values)),
                Err(error) => {
                    let fields = [(VARIABLE, format!("{variable}={value}")), ("error", error)];
                    let message = "environment variable is ignored";
                    tool::log(Level::Warn, "ctl/flags.rs", message, &fields);
                }
            }
        }
        variables.push(variable);
    }

    let unknown = env.iter().filter(|(name, _)| {
        name.starts_with("ETCDCTL_")
            && !variables.contains(name)
            && !OTHER_VARIABLES.contains(&name.as_str())
    });
    for (name, value) in unknown {
        let fields = [(VARIABLE, secrets::assignment(name, value))];
        let message = "unrecognized environment variable";
        tool::log(Level::Warn, "flags/flag.go:94", message, &fields);
    }
    Ok(merged)
}

fn conflict(variable: &str) -> Failure {
    tool::log(
        Level::Fatal,
        "flags/flag.go:86",
        "conflicting environment variable is shadowed by corresponding command-line flag \
         (either unset environment variable or disable flag))",
        &[(VARIABLE, variable.into())],
    );
    Failure::reported(Exit::Error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(typed: &[(&str, &str)], env: &[(&str, &str)]) -> Result<Globals, Failure> {
        let typed = typed
            .iter()
            .map(|(name, value)| (name.to_string(), vec![value.into()]));
        let env = env
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()));
        Globals::read(&typed.collect(), &env.collect(), false, Voice::Etcd)
    }

    #[test]
    fn variables_set_flags_that_were_not_given() {
        let globals = read(
            &[("write-out", "json")],
            &[
                ("ETCDCTL_ENDPOINTS", "a,b"),
                ("ETCDCTL_HEX", "1"),
                ("ETCDCTL_COMMAND_TIMEOUT", "zz"),
                ("ETCDCTL_INSECURE_TRANSPORT", "false"),
                ("ETCDCTL_USER", ""),
            ],
        )
        .unwrap();
        assert_eq!(globals.endpoints, ["a", "b"]);
        assert!(globals.hex && !globals.insecure_transport);
        assert_eq!(globals.write_out, "json");
        assert_eq!(globals.command_timeout, Duration::from_secs(5));
    }

    #[test]
    fn settings_are_listed_as_variables() {
        let globals = read(&[("hex", "true")], &[("ETCDCTL_DIAL_TIMEOUT", "90s")]).unwrap();
        let wanted = "AUTH_JWT_TOKEN= CACERT= CERT= COMMAND_TIMEOUT=5s DEBUG=false DIAL_TIMEOUT=1m30s DISCOVERY_SRV= \
            DISCOVERY_SRV_NAME= ENDPOINTS=[127.0.0.1:2379] HEX=true INSECURE_DISCOVERY=true \
            INSECURE_SKIP_TLS_VERIFY=false INSECURE_TRANSPORT=true KEEPALIVE_TIME=2s KEEPALIVE_TIMEOUT=6s KEY= \
            MAX_RECV_BYTES=0 MAX_REQUEST_BYTES=0 PASSWORD= USER= WRITE_OUT=simple";
        assert_eq!(globals.variables.join(" ").replace("ETCDCTL_", ""), wanted);
    }

    #[test]
    fn a_flag_and_its_variable_together_are_fatal() {
        let failure = read(&[("hex", "true")], &[("ETCDCTL_HEX", "1")]).unwrap_err();
        assert_eq!(failure, Failure::reported(Exit::Error));
    }

    #[test]
    fn user_is_split_at_the_first_colon() {
        let cases = [
            ("a:b:c", "", Some("a"), Some("b:c")),
            ("a:b", "p", Some("a:b"), Some("p")),
            ("root:", "", Some("root"), None),
            ("", "", None, None),
        ];
        for (user, password, name, secret) in cases {
            let globals = read(&[("user", user), ("password", password)], &[]).unwrap();
            let (name, secret) = (name.map(String::from), secret.map(String::from));
            assert_eq!(
                login(&globals.user, &globals.password),
                (name, secret),
                "{user}"
            );
        }
    }
}
