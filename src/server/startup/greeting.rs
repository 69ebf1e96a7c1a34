//! The startup message for a terminal.

use kv_cmdline::terminal;
use kv_cmdline::terminal::Terminal;
use kv_net::Url;
use kv_runtime::telemetry;
use kv_text::quote_for_shell;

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

    let flag = match config.listen_client.first() {
        Some(url) if url.is_secure() && config.client_tls.cluster_key.is_some() => {
            // The certificate names the advertised host. The other terminal may be in another directory.
            let url = config.advertise_client.first().unwrap_or(url);
            let key = &config.cluster_key_file;
            let key = std::path::absolute(key).unwrap_or_else(|_| key.into());
            let key = quote_for_shell(&key.to_string_lossy());
            format!(" --endpoints={url} --cluster-key-file={key}")
        }
        Some(url) if url.is_secure() || url.is_unix() => format!(" --endpoints={url}"),
        Some(url) if url.port() != "2379" => format!(" --endpoints={}", url.address()),
        _ => String::new(),
    };
    let example = format!("Try in another terminal:  kv put greeting hello{flag}\n");
    let example = terminal::wrap(&example, Terminal::errors());
    telemetry::tell(&format!(
        "kv {version} is listening on {addresses}. Data directory: {dir}\n{example}\
         Press Ctrl-C to stop. For the full log, start it with --log-format=json."
    ));
}
