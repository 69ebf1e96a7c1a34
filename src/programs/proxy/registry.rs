//! Registers the proxy in the cluster: each proxy writes its address under a common prefix, attached to a lease.
//!
//! The entries have the format of etcd's `naming` package, so etcd's resolvers can read them. MemberList returns the
//! proxies instead of the members, because clients would use the members' addresses to bypass the proxies.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use kv_api::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, Member, MemberListResponse, PutRequest,
};
use kv_client::{Client, Keys};
use serde_json::{Value, json};
use tracing::{info, warn};

/// Pause before registering again after the registration failed or expired.
const REGISTER_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Timeout for the registry's calls to the cluster.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Registry {
    client: Client,
    /// The key prefix for registrations. If empty, the proxy does not register and lists only itself.
    prefix: String,
    ttl: i64,
    address: String,
    name: String,
    /// The lease of the latest registration, or 0.
    lease: AtomicI64,
}

impl Registry {
    pub(crate) fn new(client: &Client, prefix: &str, ttl: i64, address: &str) -> Registry {
        Registry {
            client: client.with_timeout(Some(CALL_TIMEOUT)),
            prefix: prefix.trim_end_matches('/').into(),
            ttl,
            address: address.into(),
            name: kv_runtime::os::host_name(),
            lease: AtomicI64::new(0),
        }
    }

    /// Returns true if MemberList returns proxies instead of members.
    pub(crate) fn answers(&self) -> bool {
        !self.address.is_empty()
    }

    /// The key of this proxy's registration.
    fn key(&self) -> String {
        format!("{}/{}", self.prefix, self.address)
    }

    /// Keeps this proxy registered if a prefix is configured. Never returns.
    pub(crate) async fn run(&self) {
        if self.prefix.is_empty() {
            return std::future::pending().await;
        }
        loop {
            if let Err(error) = self.register().await {
                warn!(error = %error, "failed to register the proxy");
            }
            tokio::time::sleep(REGISTER_AGAIN_AFTER).await;
        }
    }

    /// Registers this proxy, and returns when its lease is lost.
    async fn register(&self) -> kv_client::Result<()> {
        let lease = self.client.lease();
        let grant = LeaseGrantRequest {
            ttl: self.ttl,
            id: 0,
        };
        let id = lease.grant(grant).await?.id;
        self.lease.store(id, Ordering::Relaxed);

        let metadata = json!({ "name": self.name }).to_string();
        let value = json!({"Op": 0, "Addr": self.address, "Metadata": metadata});
        let request = PutRequest::new(self.key(), value.to_string()).with_lease(id);
        self.client.kv().put(request).await?;
        info!(address = self.address, "registered the proxy");

        let mut renewals = lease.keep_alive(id);
        while renewals.next().await.is_some() {}
        warn!(
            address = self.address,
            "the lease of the proxy's registration has expired; registering again"
        );
        Ok(())
    }

    /// Ends the registration during shutdown. It revokes the lease and does not delete the key, because a successor with
    /// the same address may have registered since.
    pub(crate) async fn leave(&self) {
        let id = self.lease.load(Ordering::Relaxed);
        if id != 0 {
            // A lease that cannot be revoked now expires.
            let _ = self.client.lease().revoke(LeaseRevokeRequest { id }).await;
        }
    }

    /// Returns the registered proxies as a member list, or only this proxy if none are found.
    pub(crate) async fn members(&self) -> MemberListResponse {
        let mut members = if self.prefix.is_empty() {
            Vec::new()
        } else {
            self.registered().await.unwrap_or_default()
        };
        if members.is_empty() {
            members.push(member(&self.name, &self.address));
        }
        MemberListResponse {
            header: None,
            members,
        }
    }

    async fn registered(&self) -> kv_client::Result<Vec<Member>> {
        let key = format!("{}/", self.prefix).into_bytes();
        let request = Keys::prefix(&key).at(0);
        let found = self.client.kv().range(request).await?;
        let members = found.kvs.iter();
        Ok(members.filter_map(|kv| read(&kv.value)).collect())
    }
}

fn member(name: &str, address: &str) -> Member {
    Member {
        name: name.into(),
        client_urls: vec![address.into()],
        ..Member::default()
    }
}

/// Parses a registration, which another program may have written.
fn read(value: &[u8]) -> Option<Member> {
    let entry: Value = serde_json::from_slice(value).ok()?;
    let address = entry.get("Addr")?.as_str()?;
    let metadata = match entry.get("Metadata") {
        Some(Value::String(text)) => serde_json::from_str(text).unwrap_or_default(),
        Some(other) => other.clone(),
        None => Value::Null,
    };
    let name = metadata.get("name").and_then(Value::as_str);
    Some(member(name.unwrap_or_default(), address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_etcds_naming_are_read() {
        let cases = [
            (
                r#"{"Op":0,"Addr":"127.0.0.1:23790","Metadata":"{\"name\":\"a\"}"}"#,
                Some(("a", "127.0.0.1:23790")),
            ),
            (
                r#"{"Op":0,"Addr":"b:1","Metadata":{"name":"b"}}"#,
                Some(("b", "b:1")),
            ),
            (r#"{"Addr":"c:1"}"#, Some(("", "c:1"))),
            (r#"{"Op":0}"#, None),
            ("c:1", None),
        ];
        for (text, wanted) in cases {
            let wanted = wanted.map(|(name, address)| member(name, address));
            assert_eq!(read(text.as_bytes()), wanted, "{text}");
        }
    }
}
