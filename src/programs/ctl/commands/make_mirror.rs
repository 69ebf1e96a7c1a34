//! `make-mirror`: copies keys to another cluster and follows their changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::request_op::Request;
use kv_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use kv_api::mvccpb::Event;
use kv_api::mvccpb::event::EventType;
use kv_client::history::Keys;
use kv_client::{Client, Kv};
use kv_cmdline::{Exit, Failure, Voice, progress, suggestion};
use kv_context::{Context, login};
use kv_net::{Dialer, tls};

use crate::arguments::text;
use crate::commands::keys::next_page;

/// Number of keys per range request while the existing keys are copied.
const PAGE: i64 = 1000;

/// How often the number of copied keys is printed.
const REPORT_EVERY: Duration = Duration::from_secs(30);

/// Copy keys and their changes to another cluster
///
/// It reads from --endpoints, and runs until Ctrl-C. Keys in the destination are overwritten. Revisions, leases and
/// users are not copied.
#[derive(Debug, Args)]
#[command(override_usage = "make-mirror [options] <destination>")]
pub(crate) struct MakeMirror {
    #[arg(value_parser = text())]
    destination: String,

    /// Copy only the keys that begin with this
    #[arg(long, value_name = "PREFIX", default_value = "")]
    prefix: String,

    /// Copy only the changes from this revision on; 0 or 1 copies the existing keys first
    #[arg(long, value_name = "REVISION", default_value = "0")]
    rev: i64,

    /// Split a change of more keys into several transactions
    #[arg(long, value_name = "N", default_value = "128")]
    max_txn_ops: u64,

    /// Replace --prefix with this in the copied keys
    #[arg(long, value_name = "PREFIX", default_value = "")]
    dest_prefix: String,

    /// Remove --prefix from the copied keys
    #[arg(long)]
    no_dest_prefix: bool,

    /// Present this client certificate to the destination
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_cert: String,

    /// Read the private key of --dest-cert from this file
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_key: String,

    /// Verify the destination with these CA certificates
    #[arg(long, value_name = "FILE", default_value = "")]
    dest_cacert: String,

    /// Connect to the destination without TLS unless its URL or a certificate asks for it
    #[arg(long, value_name = "BOOL", default_value = "true", default_missing_value = "true", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set)]
    dest_insecure_transport: bool,

    /// Log in to the destination as NAME or NAME:PASSWORD
    #[arg(long, value_name = "NAME", default_value = "")]
    dest_user: String,

    /// Log in with this password; --dest-user is then only a name
    #[arg(long, value_name = "PASSWORD", default_value = "")]
    dest_password: String,
}

impl MakeMirror {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        if !self.dest_prefix.is_empty() && self.no_dest_prefix {
            return Err(Failure::args(
                "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
            ));
        }

        let destination = self.destination(context)?;
        let source = context.client_without_timeout().await?;
        let target = Client::connect(destination).await;
        let target = target.map_err(|error| {
            Failure::new(Exit::BadConnection, error).with_connection_flags(self.destination_flags())
        })?;
        let mirror = Mirror {
            source,
            target: target.with_timeout(None).kv(),
            destination_flags: self.destination_flags(),
            prefix: self.prefix.clone().into_bytes(),
            new_prefix: self.new_prefix(),
            max_ops: self.max_txn_ops.max(1) as usize,
            copied: AtomicU64::new(0),
            voice: context.voice,
        };

        tokio::select! {
            outcome = mirror.run(self.rev) => outcome,
            outcome = report(&mirror.copied) => outcome,
        }
    }

    fn new_prefix(&self) -> Vec<u8> {
        let prefix = match (&self.dest_prefix, self.no_dest_prefix) {
            (_, true) => "",
            (prefix, false) if prefix.is_empty() => &self.prefix,
            (prefix, false) => prefix,
        };
        prefix.as_bytes().to_vec()
    }

    /// Returns the flags with which a suggested command reaches the destination.
    fn destination_flags(&self) -> String {
        let (user, _) = login(&self.dest_user, &self.dest_password);
        let flags = [
            ("endpoints", &self.destination),
            ("cacert", &self.dest_cacert),
            ("cert", &self.dest_cert),
            ("key", &self.dest_key),
            ("user", &user.unwrap_or_default()),
        ];
        String::from_iter(flags.map(|(name, value)| suggestion::flag(name, value)))
    }

    fn destination(&self, context: &mut Context) -> Result<kv_client::Config, Failure> {
        let options = tls::Options::from_files(&self.dest_cert, &self.dest_key, &self.dest_cacert);
        let (dialer, needs_tls) = Dialer::of_user(options).map_err(Failure::args)?;

        let (user, mut password) = login(&self.dest_user, &self.dest_password);
        let needs_password = user.is_some() && password.is_none() && !self.dest_user.contains(':');
        if needs_password {
            password = Some(context.reporter().ask_password("Destination Password: ")?);
        }

        let config = kv_client::Config {
            endpoints: vec![self.destination.clone()],
            dialer,
            tls: needs_tls || !self.dest_insecure_transport,
            user,
            password,
            token: None,
            ..context.settings()?.config.clone()
        };
        kv_cmdline::warn_of_ignored_setting(context.voice, &config);
        Ok(config)
    }
}

/// Prints the number of copied keys periodically. Returns only if printing fails.
async fn report(copied: &AtomicU64) -> Result<(), Failure> {
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        kv_cmdline::write(format!("{}\n", copied.load(Ordering::Relaxed)).as_bytes())?;
    }
}

struct Mirror {
    source: Client,
    target: Kv,
    destination_flags: String,
    prefix: Vec<u8>,
    new_prefix: Vec<u8>,
    max_ops: usize,
    copied: AtomicU64,
    voice: Voice,
}

impl Mirror {
    /// Copies the existing keys, then every change. Returns only on an error.
    async fn run(&self, revision: i64) -> Result<(), Failure> {
        let revision = match revision {
            ..=1 => self.copy().await?,
            later => later - 1,
        };

        if progress::is_shown(self.voice) {
            let copied = self.copied.load(Ordering::Relaxed);
            kv_cmdline::remark(format_args!(
                "Copied {copied} keys at revision {revision}. Copying new changes until you press Ctrl-C."
            ));
        }
        self.follow(revision + 1).await
    }

    /// Copies all keys at one revision, and returns that revision.
    async fn copy(&self) -> Result<i64, Failure> {
        let mut request = RangeRequest {
            limit: PAGE,
            ..Keys::prefix(&self.prefix).at(0)
        };
        let bar = progress::count(self.voice, "copying", 0, "keys");
        loop {
            let page = self.source.kv().range(request.clone()).await?;
            if request.revision == 0 {
                bar.set_length(page.count.max(0) as u64);
            }

            for kv in &page.kvs {
                let request = PutRequest::new(self.renamed(&kv.key), kv.value.to_vec());
                self.target
                    .put(request)
                    .await
                    .map_err(|error| self.at_destination(error))?;
                self.copied.fetch_add(1, Ordering::Relaxed);
                bar.inc(1);
            }

            if !next_page(&mut request, &page) {
                return Ok(request.revision);
            }
        }
    }

    /// Replays changes from `start_revision` on. Each revision becomes one transaction, or several if it has more than
    /// `max_ops` events.
    async fn follow(&self, start_revision: i64) -> Result<(), Failure> {
        let request = Keys::prefix(&self.prefix).watch_from(start_revision);
        let mut watcher = self.source.watch().start(request)?;
        while let Some(response) = watcher.next().await {
            let response = response?;
            if response.compact_revision != 0 {
                return Err(kv_client::Error::from(ApiError::Compacted).into());
            }

            let revision = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
            let changes = response.events.chunk_by(|a, b| revision(a) == revision(b));
            for change in changes {
                for part in change.chunks(self.max_ops) {
                    self.replay(part).await?;
                }
            }

            if response.canceled {
                break;
            }
        }
        Err(kv_client::Error::Canceled.into())
    }

    fn at_destination(&self, error: kv_client::Error) -> Failure {
        Failure::from(error).with_connection_flags(self.destination_flags.clone())
    }

    async fn replay(&self, events: &[Event]) -> Result<(), Failure> {
        let request = TxnRequest::of(events.iter().map(|event| self.operation(event)));
        self.target
            .txn(request)
            .await
            .map_err(|error| self.at_destination(error))?;
        self.copied
            .fetch_add(events.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn operation(&self, event: &Event) -> Request {
        let kv = event.kv.clone().unwrap_or_default();
        let key = self.renamed(&kv.key);
        match event.r#type() {
            EventType::Put => Request::RequestPut(PutRequest::new(key, kv.value.to_vec())),
            EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest::one(key)),
        }
    }

    /// Maps a source key to its destination key.
    fn renamed(&self, key: &[u8]) -> Vec<u8> {
        let rest = key.strip_prefix(&self.prefix[..]).unwrap_or(key);
        [&self.new_prefix[..], rest].concat()
    }
}
