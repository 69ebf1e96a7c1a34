//! Requests that involve very many keys, leases or users. `SCALE` multiplies the keys and the leases.

use std::fs;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kv_api::authpb::permission::Type;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::*;
use kv_api::snapshot::DIGEST_BYTES;
use kv_interfaces::tables::Table;
use kv_net::rpc::Method;
use kv_state::machine::snapshot;
use prost::Message;
use tonic::transport::Channel;

use crate::harness::rpc::{allow, call, login, put};
use crate::harness::{LONG_REQUESTS, Server, TempDir, scaled};

const LEASE: i64 = 7;

struct Client {
    channel: Channel,
    token: Option<String>,
}

impl Client {
    fn new(server: &Server) -> Client {
        Client {
            channel: server.channel(),
            token: None,
        }
    }

    async fn call(&self, method: Method, request: impl Message) -> Vec<u8> {
        let (token, request) = (self.token.as_deref(), request.encode_to_vec());
        let response = call(&self.channel, method, token, request).await;
        response.unwrap_or_else(|status| panic!("{}: {status}", method.path()))
    }

    /// Sends 500 requests at a time.
    async fn call_all<M: Message>(&self, method: Method, requests: impl Iterator<Item = M>) {
        let calls = stream::iter(requests).map(|request| self.call(method, request));
        calls.buffer_unordered(500).count().await;
    }

    /// Grants [`LEASE`] and attaches `keys` to it.
    async fn fill_lease(&self, keys: &[String]) {
        let grant = LeaseGrantRequest {
            id: LEASE,
            ttl: 6000,
        };
        self.call(Method::LeaseGrant, grant).await;
        for keys in keys.chunks(128) {
            let puts = keys.iter().map(|key| RequestOp {
                request: Some(request_op::Request::RequestPut(put(key, LEASE, false))),
            });
            let txn = TxnRequest {
                success: puts.collect(),
                ..TxnRequest::default()
            };
            self.call(Method::Txn, txn).await;
        }
    }

    /// Adds a user with the role of the same name.
    async fn add_user_with_role(&self, name: &str) {
        self.call(Method::UserAdd, user(name)).await;
        let role = AuthRoleAddRequest { name: name.into() };
        self.call(Method::RoleAdd, role).await;
        let grant = AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        };
        self.call(Method::UserGrantRole, grant).await;
    }

    async fn enable_auth(&self) {
        self.add_user_with_role("root").await;
        self.call(Method::AuthEnable, AuthEnableRequest {}).await;
    }
}

/// A user whose password is its name.
fn user(name: &str) -> AuthUserAddRequest {
    AuthUserAddRequest {
        name: name.into(),
        password: name.into(),
        ..AuthUserAddRequest::default()
    }
}

/// Sorted keys, half of them below `a/` and half below `c/`.
fn keys() -> Vec<String> {
    let half = scaled(20_000) / 2;
    let below = |prefix| (0..half).map(move |key| format!("{prefix}/{key:08}"));
    below("a").chain(below("c")).collect()
}

/// CPU time of the server in ticks of 10 ms. Unlike latency, it hardly depends on the load of the machine.
fn cpu_ticks(server: &Server) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{}/stat", server.pid())).expect("it runs");
    let (_, fields) = stat.rsplit_once(')').expect("a name");
    let times = fields.split_whitespace().skip(11).take(2);
    times
        .map(|field| field.parse::<u64>().expect("ticks"))
        .sum()
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn the_cost_of_a_put_does_not_grow_with_the_keys_of_its_lease() {
    let dir = TempDir::new("large-lease-puts");
    let server = Server::start(dir.path(), &["--bcrypt-cost=4", LONG_REQUESTS]);
    let mut client = Client::new(&server);
    client.fill_lease(&keys()).await;
    client.add_user_with_role("u").await;
    for (key, end) in [("a/", "a0"), ("c/", "c0")] {
        let permission = allow("u", Type::Readwrite, key, end);
        client.call(Method::RoleGrantPermission, permission).await;
    }
    client.enable_auth().await;
    let response = client.call(Method::Authenticate, login("u", "u")).await;
    let response = AuthenticateResponse::decode(&response[..]).expect("a token");
    client.token = Some(response.token);

    let ticks = async |lease| {
        let before = cpu_ticks(&server);
        let puts = (0..500).map(|key| put(&format!("a/{lease}/{key}"), lease, false));
        client.call_all(Method::Put, puts).await;
        cpu_ticks(&server) - before
    };
    let (without, with) = (ticks(0).await, ticks(LEASE).await);
    assert!(with < 3 * without + 100, "{with} and {without} ticks");
}

#[tokio::test]
async fn all_keys_of_a_large_lease_are_listed_and_deleted() {
    let dir = TempDir::new("large-lease-keys");
    let server = Server::start(dir.path(), &[LONG_REQUESTS]);
    let (client, keys) = (Client::new(&server), keys());
    client.fill_lease(&keys).await;
    let listed = async || {
        let request = LeaseTimeToLiveRequest {
            id: LEASE,
            keys: true,
        };
        let response = client.call(Method::LeaseTimeToLive, request).await;
        let response = LeaseTimeToLiveResponse::decode(&response[..]).expect("a response");
        let keys = response.keys.into_iter().map(String::from_utf8);
        keys.collect::<Result<Vec<_>, _>>().expect("text")
    };
    let delete = async |key: &str, range_end: &str| {
        let request = DeleteRangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            prev_kv: false,
        };
        let response = client.call(Method::DeleteRange, request).await;
        let response = DeleteRangeResponse::decode(&response[..]).expect("a response");
        response.deleted as usize
    };
    assert!(listed().await == keys);
    assert_eq!(delete("a/", "a0").await, keys.len() / 2);
    assert!(listed().await == keys[keys.len() / 2..]);
    let revoke = LeaseRevokeRequest { id: LEASE };
    client.call(Method::LeaseRevoke, revoke).await;
    assert_eq!(delete("\0", "\0").await, 0);
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn lists_and_snapshots_contain_all_of_many_leases() {
    let dir = TempDir::new("many-leases");
    let server = Server::start(dir.path(), &[LONG_REQUESTS]);
    let client = Client::new(&server);
    let ids = 1..=scaled(10_000) as i64;
    let grants = ids.clone().map(|id| LeaseGrantRequest { id, ttl: 6000 });
    client.call_all(Method::LeaseGrant, grants).await;

    let listed = client
        .call(Method::LeaseLeases, LeaseLeasesRequest {})
        .await;
    let listed = LeaseLeasesResponse::decode(&listed[..]).expect("a response");
    let mut listed: Vec<i64> = listed.leases.iter().map(|lease| lease.id).collect();
    listed.sort_unstable();
    assert!(listed.into_iter().eq(ids.clone()));

    let mut maintenance = MaintenanceClient::new(server.channel());
    let mut request = tonic::Request::new(SnapshotRequest {});
    let format = "kv".parse().expect("a header value");
    request.metadata_mut().insert("kv-snapshot-format", format);
    let responses = maintenance.snapshot(request).await;
    let mut responses = responses.expect("a snapshot").into_inner();
    // Revoke a lease after the snapshot has begun. The snapshot must still contain it.
    let revoke = LeaseRevokeRequest { id: *ids.end() };
    client.call(Method::LeaseRevoke, revoke).await;
    let mut file = Vec::new();
    while let Some(response) = responses.message().await.expect("no error") {
        file.extend(response.blob);
    }
    file.truncate(file.len() - DIGEST_BYTES as usize);
    let mut saved = Vec::new();
    let read = snapshot::read(&mut &file[..], &mut |batch| {
        let leases = batch
            .writes
            .iter()
            .filter(|write| write.table() == Table::Leases);
        saved.extend(leases.map(|lease| lease.key().to_vec()));
        Ok(())
    });
    read.expect("a valid snapshot");
    assert!(saved.into_iter().eq(ids.map(i64::to_be_bytes)));
}

#[tokio::test]
#[ignore = "full set: slow"]
async fn four_hundred_users_log_in_through_one_address_after_a_restart() {
    let dir = TempDir::new("many-logins");
    let mut server = Server::start(dir.path(), &["--bcrypt-cost=6", LONG_REQUESTS]);
    let names: Vec<String> = (0..400).map(|number| format!("user{number}")).collect();
    let client = Client::new(&server);
    let users = names.iter().map(|name| user(name));
    client.call_all(Method::UserAdd, users).await;
    client.enable_auth().await;
    server.kill();
    server.restart();

    let client = Client::new(&server);
    let logins = names.iter().map(|name| login(name, name));
    join_all(logins.map(|login| client.call(Method::Authenticate, login))).await;
}
