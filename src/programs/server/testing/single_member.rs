//! A single-member cluster for unit tests, with a manual clock.

use std::sync::Arc;

use kv_api::etcdserverpb::PutRequest;
use kv_api::release::VERSION;
use kv_net::Remote;
use kv_raft::testing::Alone;
use kv_raft::{Environment, Node, Options};
use kv_requests::DataService;
use kv_runtime::testing::manual_clock::ManualClock;
use kv_state::auth::Caller;
use kv_state::machine;
use kv_state::machine::Command;
use kv_storage::disk::{Disk, RealDisk};

use crate::call::Call;
use crate::config::tests::config;
use crate::logins::Logins;
use crate::member::Security;
use crate::startup::running::Running;
use crate::tls::Tls;

/// Runs `test` with a member that is the leader. `name` is part of the name of its data directory.
pub(crate) async fn with_member(name: &str, test: impl AsyncFnOnce(&DataService, &ManualClock)) {
    with_member_on(RealDisk, 0, name, test).await;
}

/// Like [`with_member`], on `disk` and with a value cache of `cache_bytes`.
pub(crate) async fn with_member_on(
    disk: impl Disk,
    cache_bytes: usize,
    name: &str,
    test: impl AsyncFnOnce(&DataService, &ManualClock),
) {
    let dir = tempfile::TempDir::with_prefix(format!("kv-{name}-")).expect("a directory");
    let clock = Arc::new(ManualClock::default());
    let environment = Environment {
        clock: clock.clone(),
        disk: Arc::new(disk),
        ..Environment::real(Arc::new(Alone))
    };
    let options = Options {
        data_dir: dir.path().join("data"),
        no_sync: true,
        version: VERSION.to_string(),
        machine: machine::Options {
            cache_bytes,
            ..machine::Options::default()
        },
        ..Options::default()
    };
    let node = DataService::new(Node::start(options, environment).await.expect("sound"));
    node.read_index()
        .await
        .expect("a single member becomes the leader");
    test(&node, &clock).await;
    node.shutdown().await;
}

/// Starts a server with the default flags and without listeners on `node`.
pub(crate) fn server(node: &DataService) -> Running {
    let config = config("");
    let security = Security {
        tls: Tls::default(),
        logins: Logins::open(&config).expect("the default flags are valid"),
    };
    Running::new(config, node.clone(), security, Vec::new(), Vec::new())
}

/// Returns an anonymous call on a new connection.
pub(crate) fn call(server: &Running) -> Call {
    let remote = Remote::new("127.0.0.1:1".into());
    Call::new(&server.member, &remote, &http::HeaderMap::new(), None)
}

/// Puts a key with a value of `bytes`.
pub(crate) async fn put(node: &DataService, key: &[u8], bytes: usize) {
    let put = Command::Put(PutRequest {
        key: key.to_vec(),
        value: vec![7; bytes],
        ..PutRequest::default()
    });
    node.propose(put, Caller::default()).await.expect("stored");
}
