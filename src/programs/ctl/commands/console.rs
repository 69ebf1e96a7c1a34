//! `console`: serves the web console on this machine, with the credentials of the client.
//!
//! Other users of the machine can connect to the port. So each call needs a random token, which only the printed URL has.
//! The port is random too. Another user could serve a page on a known port beforehand, and install a service worker that
//! later reads the token.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use kv_client::Client;
use kv_cmdline::Failure;
use kv_context::Context;
use kv_net::{Bound, Url};
use serde_json::json;
use tokio_util::sync::CancellationToken;

/// Serve a web page to browse keys, history and members
///
/// It listens on 127.0.0.1 until Ctrl-C, and also works with etcd. Open the printed URL. Keep it secret: it contains a
/// token that gives access with your credentials.
#[derive(Debug, Args)]
#[command(override_usage = "console [options]")]
pub(crate) struct Console {
    /// Allow changes: edit, delete, undo, compact, move the leader, clear alarms
    #[arg(long)]
    write: bool,

    /// Listen on this port of 127.0.0.1; 0 means a random one. A fixed port keeps bookmarks, but is unsafe with
    /// untrusted local users
    #[arg(long, value_name = "PORT", default_value = "0")]
    port: i64,
}

impl Console {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let mut config = context.client_config().await?;
        config.refused_limit = Some(Duration::ZERO);
        // Rank the endpoints, so that reads avoid a member that is connected but does not answer.
        config.ranks_endpoints = true;
        let client = Client::connect(config.clone()).await?;

        let bound = bind(self.port)?;
        let mut random = [0; 16];
        aws_lc_rs::rand::fill(&mut random).map_err(|_| "cannot create a random token")?;
        let token = format!("{:032x}", u128::from_le_bytes(random));
        let port = bound.port().unwrap_or_default();
        let url = format!("http://127.0.0.1:{port}{}#token={token}", kv_console::PATH);

        let endpoints = config.endpoints.join(", ");
        let flags = context.connection_flags();
        let console = Arc::new(kv_console::Console::new(
            token, config, flags, client, self.write,
        ));
        // Learn the other members before the first call, in case the endpoints die.
        console.survey().await;
        context.reporter().result(&url, json!({ "url": url }))?;

        let mode = if self.write {
            "It can change data."
        } else {
            "It is read-only; --write allows changes."
        };
        kv_cmdline::remark(format_args!(
            "Open this URL for the console of {endpoints}. {mode} Press Ctrl-C to stop."
        ));

        let settings = kv_net::Settings {
            http1: true,
            ..Default::default()
        };
        tokio::select! {
            served = kv_net::serve(bound, console.clone(), settings, CancellationToken::new()) => {
                served.map_err(Failure::error)
            }
            () = console.keep_surveying() => Ok(()),
        }
    }
}

fn bind(port: i64) -> Result<Bound, Failure> {
    let port = u16::try_from(port).map_err(|_| Failure::args("--port must be from 0 to 65535"))?;
    let url = Url::parse(&format!("http://127.0.0.1:{port}"))?;
    Bound::bind(&url, false)
        .map_err(|error| Failure::from(error).map(|text| text + "; choose another --port"))
}
