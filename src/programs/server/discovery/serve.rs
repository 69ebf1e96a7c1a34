//! `kv discovery serve`: runs a single-member cluster that creates and serves discovery URLs.
//!
//! etcd's public discovery service has shut down. Like that service, this one keeps its data in the v2 store, so any
//! cluster with `--serve-discovery` can do the same job.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand, ValueHint};
use kv_cmdline::help;

/// Discovery service, through which the members of a new cluster find each other
#[derive(Parser)]
#[command(
    name = "discovery",
    bin_name = "kv discovery",
    disable_help_subcommand = true
)]
pub(crate) struct Discovery {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a discovery service: get a URL from /new?size=3, and start three members with it as --discovery
    Serve(Serve),
}

#[derive(Args)]
struct Serve {
    /// URL to listen on, which members must be able to reach
    #[arg(long, value_name = "URL", default_value = "http://localhost:8087", value_hint = ValueHint::Url)]
    listen: String,

    /// Data directory
    #[arg(long, value_name = "DIR", default_value = "discovery.etcd", value_hint = ValueHint::DirPath)]
    data_dir: PathBuf,

    /// Flags of `kv server`, such as --cert-file and --key-file for an https URL
    #[arg(
        value_name = "SERVER FLAGS",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    flags: Vec<OsString>,
}

/// The command definition, for help, completions and the manual page.
pub fn command() -> clap::Command {
    Discovery::command()
}

/// Runs `kv discovery`. The first argument is the program's name.
pub fn main(mut args: Vec<OsString>) -> ExitCode {
    let words = args.drain(1..);
    let named = std::iter::once(OsString::from("discovery")).chain(words);
    let discovery: Discovery = match help::parse_own(named) {
        Ok(discovery) => discovery,
        Err(code) => return code,
    };

    let Command::Serve(serve) = discovery.command;
    args.extend(serve.server_flags());
    super::super::main(args)
}

impl Serve {
    /// Builds the flags for `kv server`. No other member joins, so the peer URL can use any free port.
    fn server_flags(self) -> impl Iterator<Item = OsString> {
        let flag = |name: &str, value: OsString| {
            let mut flag = OsString::from(format!("--{name}="));
            flag.push(value);
            flag
        };

        let own = [
            "--serve-discovery".into(),
            "--name=discovery".into(),
            "--listen-peer-urls=http://127.0.0.1:0".into(),
            "--initial-advertise-peer-urls=http://127.0.0.1:0".into(),
            flag("data-dir", self.data_dir.into()),
            // Expose only the discovery service to anonymous clients, and no other API.
            "--enable-v2=false".into(),
            "--enable-grpc-gateway=false".into(),
            "--listen-client-urls=http://127.0.0.1:0".into(),
            flag("listen-client-http-urls", self.listen.clone().into()),
            flag("advertise-client-urls", self.listen.into()),
        ];
        own.into_iter().chain(self.flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::embedded;

    #[test]
    fn discovery_service_runs_as_a_member_with_derived_flags() {
        let words = "discovery serve --listen http://127.0.0.1:9 --data-dir d --max-txn-ops 7";
        let discovery = Discovery::try_parse_from(words.split(' ')).expect("a good line");
        let Command::Serve(serve) = discovery.command;
        let flags = serve.server_flags().map(|flag| flag.into_string());
        let flags: Result<Vec<String>, _> = flags.collect();
        let config = embedded::configure(&flags.expect("letters")).expect("good flags");
        assert!(config.serves_discovery && config.max_txn_ops == 7);
        assert_eq!(config.data_dir, PathBuf::from("d"));
        let listens = config.listen_client_http[0].to_string();
        assert_eq!(listens, "http://127.0.0.1:9");
        assert!(!config.enable_v2);
        assert!(config.explicit.enable_v2, "ETCD_ENABLE_V2 must not apply");
    }
}
