//! The startup message for a terminal.

use kv_cmdline::terminal::Terminal;
use kv_cmdline::{suggestion, terminal};
use kv_net::Url;
use kv_runtime::telemetry;

use crate::config::Config;

/// At a terminal, prints the listen addresses and a first command to try.
pub(crate) fn greet(config: &Config) {
    let listens = match &config.listen_client_http[..] {
        [] => &config.listen_client,
        http => http,
    };
    let addresses: Vec<&str> = listens.iter().map(Url::address).collect();
    let addresses = addresses.join(", ");
    let dir = config.data_dir.display();
    let version = env!("CARGO_PKG_VERSION");

    if config.serves_discovery {
        let url = listens.first().map(Url::to_string);
        telemetry::tell(&format!(
            "kv {version} serves discovery URLs on {addresses}. Data directory: {dir}\n\
             Create a URL for a cluster of three members:  curl '{}/new?size=3'\n\
             Then start each member with --discovery=URL.",
            url.unwrap_or_default()
        ));
        return;
    }

    let example = "Try in another terminal:  kv put greeting hello\n";
    let example = suggestion::with_flags(example, &connection_flags(config));
    let example = terminal::wrap(&example, Terminal::errors());
    telemetry::tell(&format!(
        "kv {version} is listening on {addresses}. Data directory: {dir}\n{example}\
         Press Ctrl-C to stop. For the full log, start it with --log-format=json."
    ));
}

/// Returns the flags with which a command on this machine reaches the server, from any directory.
pub(super) fn connection_flags(config: &Config) -> String {
    let Some(url) = config.listen_client.first() else {
        return String::new();
    };
    let endpoints = |text: &str| suggestion::flag("endpoints", text);
    if !url.is_secure() {
        return match url.address() {
            _ if url.is_unix() => endpoints(&url.to_string()),
            "localhost:2379" | "127.0.0.1:2379" | "0.0.0.0:2379" => String::new(),
            address => endpoints(address),
        };
    }

    // A certificate has the advertised address, but not one such as 0.0.0.0.
    let mut advertised = config.advertise_client.iter();
    let url = advertised.find(|url| url.is_secure()).unwrap_or(url);
    let tls = &config.client_tls;
    let credentials = match &tls.cluster_key {
        Some(key) => {
            let path = std::path::absolute(&key.path).unwrap_or_default();
            suggestion::flag("cluster-key-file", &path.to_string_lossy())
        }
        None if tls.client_cert_auth || !tls.trusted_ca.is_empty() => {
            " --cacert=CA_FILE --cert=CERT_FILE --key=KEY_FILE".into()
        }
        // No CA has signed a certificate from `--auto-tls`.
        None if config.auto_tls => " --insecure-skip-tls-verify".into(),
        None => " --cacert=CA_FILE".into(),
    };
    endpoints(&url.to_string()) + &credentials
}
