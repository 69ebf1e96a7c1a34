//! v3 discovery: registers under `/_etcd/registry/TOKEN` in another cluster.

use kv_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_api::etcdserverpb::{PutRequest, RangeRequest};
use kv_client::{Client, Keepalive, Keys};
use kv_interfaces::Reason;
use kv_net::{Dialer, tls};

use super::{AttemptError, OwnEntry, cluster_of, read_size, unregistered};
use crate::config::Config;

pub(crate) struct Registry {
    client: Client,
    token: String,
}

fn transient(error: kv_client::Error) -> AttemptError {
    AttemptError::Transient(error.to_string())
}

impl Registry {
    pub(crate) async fn open(config: &Config) -> Result<Registry, Reason> {
        let cert = &config.discovery_cert;
        let key = &config.discovery_key;
        let (dialer, tls) = Dialer::of_user(tls::Options {
            skip_verify: config.discovery_insecure_skip_tls_verify,
            ..tls::Options::from_files(cert, key, &config.discovery_cacert)
        })?;

        let user = &config.discovery_user;
        let password = &config.discovery_password;
        let (user, password) = user.split_once(':').unwrap_or((user, password));
        let given = |text: &str| Some(text.to_string()).filter(|text| !text.is_empty());
        let settings = kv_client::Config {
            dial_timeout: config.discovery_dial_timeout,
            request_timeout: Some(config.discovery_request_timeout),
            keepalive: Keepalive {
                interval: config.discovery_keepalive_time,
                timeout: config.discovery_keepalive_timeout,
                ..Keepalive::default()
            },
            dialer,
            tls: tls || !config.discovery_insecure_transport,
            user: given(user),
            password: given(password),
            ..kv_client::Config::new(&config.discovery_endpoints)
        };
        if let Some(warning) = settings.ignored_setting() {
            tracing::warn!("discovery: {warning}");
        }

        let client = Client::connect(settings);
        Ok(Registry {
            client: client.await.map_err(|error| error.to_string())?,
            token: config.discovery_token.clone(),
        })
    }

    fn path(&self, rest: &str) -> String {
        format!("/_etcd/registry/{}/{rest}", self.token)
    }

    async fn size(&self) -> Result<usize, AttemptError> {
        let request = RangeRequest::one(self.path("_config/size"));
        let found = self.client.kv().range(request).await.map_err(transient)?;
        let size = found.kvs.first();
        let missing = || AttemptError::permanent("discovery: size key not found");
        read_size(&String::from_utf8_lossy(&size.ok_or_else(missing)?.value))
    }

    /// Returns the registered members in registration order, and the revision of the listing.
    async fn members(&self) -> Result<(Vec<(String, String)>, i64), AttemptError> {
        let prefix = self.path("members/");
        let request = RangeRequest {
            sort_order: SortOrder::Ascend as i32,
            sort_target: SortTarget::Create as i32,
            ..Keys::prefix(prefix.as_bytes()).at(0)
        };
        let found = self.client.kv().range(request).await.map_err(transient)?;

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let members = found.kvs.iter().map(|kv| {
            let name = text(&kv.key[prefix.len()..]);
            (name, text(&kv.value))
        });
        let revision = found.header.map_or(0, |header| header.revision);
        Ok((members.collect(), revision))
    }

    /// Registers this member if `own` is given, and waits until the cluster is complete.
    pub(crate) async fn join(&self, own: Option<&OwnEntry>) -> Result<String, AttemptError> {
        let size = self.size().await?;
        let (members, _) = self.members().await?;
        if let Some(own) = unregistered(&members, size, own)? {
            let request = PutRequest::new(
                self.path(&format!("members/{}", own.key())),
                own.text.clone(),
            );
            self.client.kv().put(request).await.map_err(transient)?;
        }

        let prefix = self.path("members/");
        loop {
            let (members, revision) = self.members().await?;
            if let Some(cluster) = cluster_of(&members, size, own)? {
                return Ok(cluster);
            }

            let request = Keys::prefix(prefix.as_bytes()).watch_from(revision + 1);
            let watcher = self.client.watch().create(request).await;
            let mut watcher = watcher.map_err(transient)?;
            // Ignore the content of the watch event: the next iteration lists the registered members again.
            watcher.next().await.transpose().map_err(transient)?;
        }
    }
}
