//! The Lock service with retried and cancelled calls: a call that succeeds holds the lock, and a cancelled call leaves
//! no key behind.

use std::future::Future;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use kv_api::etcdserverpb::alarm_request::AlarmAction;
use kv_api::etcdserverpb::kv_client::KvClient;
use kv_api::etcdserverpb::lease_client::LeaseClient;
use kv_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_api::etcdserverpb::{
    AlarmRequest, AlarmType, LeaseGrantRequest, RangeRequest, StatusRequest,
};
use kv_api::mvccpb::KeyValue;
use kv_api::v3lockpb::lock_client::LockClient;
use kv_api::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Status;
use tonic::transport::Channel;

use crate::harness::cluster::leader;
use crate::harness::{LONG_REQUESTS, Server, TempDir, eventually_within};

const TIMEOUT: Duration = Duration::from_secs(30);

async fn lease(channel: &Channel) -> i64 {
    let request = LeaseGrantRequest { ttl: 1000, id: 0 };
    let granted = LeaseClient::new(channel.clone()).lease_grant(request).await;
    granted.expect("a lease").into_inner().id
}

/// Acquires the lock and returns its key.
fn lock(
    channel: &Channel,
    lease: i64,
) -> impl Future<Output = Result<Vec<u8>, Status>> + Send + use<> {
    let mut client = LockClient::new(channel.clone());
    async move {
        let name = b"lock".to_vec();
        let locked = client.lock(LockRequest { name, lease }).await;
        locked.map(|response| response.into_inner().key)
    }
}

async fn unlock(channel: &Channel, key: Vec<u8>) {
    let mut client = LockClient::new(channel.clone());
    let unlocked = client.unlock(UnlockRequest { key }).await;
    unlocked.expect("an answer");
}

/// Returns the keys of the holder and the waiters, in queue order.
async fn queue_entries(channel: &Channel) -> Vec<KeyValue> {
    let request = RangeRequest {
        key: b"lock/".into(),
        range_end: b"lock0".into(),
        ..RangeRequest::default()
    };
    let found = KvClient::new(channel.clone()).range(request).await;
    let mut kvs = found.expect("a range").into_inner().kvs;
    kvs.sort_by_key(|kv| kv.create_revision);
    kvs
}

async fn queue_keys(channel: &Channel) -> Vec<Vec<u8>> {
    let queue_entries = queue_entries(channel).await.into_iter();
    queue_entries.map(|kv| kv.key.to_vec()).collect()
}

async fn until_waiting(channel: &Channel, count: usize) {
    let has_count = async || queue_keys(channel).await.len() == count;
    eventually_within(TIMEOUT, "the length of the queue", has_count).await;
}

/// One member cleans up after the cancelled first call, while the retry at another member uses the same key.
#[tokio::test]
#[ignore = "full set: slow"]
async fn lock_call_retried_at_another_member_holds_the_lock_if_it_succeeds() {
    let dir = TempDir::new("locks-repeated");
    let servers = Server::start_cluster(dir.path(), 3, &[LONG_REQUESTS]);
    let [one, two, three] = [0, 1, 2].map(|number: usize| servers[number].channel());
    let rival = lease(&three).await;
    for round in 0..30 {
        let (holder, client) = (lease(&three).await, lease(&one).await);
        let held = lock(&three, holder).await.expect("it is free");
        let first = tokio::spawn(lock(&one, client));
        until_waiting(&one, 2).await;
        let other = three.clone();
        let waiting = tokio::spawn(async move {
            let key = lock(&other, rival).await.expect("the lock");
            unlock(&other, key).await;
        });
        until_waiting(&one, 3).await;
        // Concurrently: the holder unlocks, the first call is cancelled, and the second call starts.
        let second = tokio::spawn(lock(&two, client));
        if round % 2 == 0 {
            tokio::task::yield_now().await;
        }
        first.abort();
        unlock(&three, held).await;
        let result = tokio::time::timeout(TIMEOUT, second).await;
        match result.expect("in time").expect("no panic") {
            Ok(key) => {
                // By now, the cleanup of the first call has either finished or will find the key changed.
                assert!(lock(&one, client).await.is_ok());
                assert_eq!(queue_keys(&two).await.first(), Some(&key), "round {round}");
                unlock(&two, key).await;
            }
            // The key was deleted with the first call, and the second call reports that.
            Err(status) => assert_eq!(status.message(), "mutex: session is expired"),
        }
        let rival = tokio::time::timeout(TIMEOUT, waiting).await;
        rival.expect("in time").expect("the lock");
        until_waiting(&one, 0).await;
    }
}

/// The same lease waits for the lock at two members. One call gets the lock. The other is cancelled at a lagging
/// member, which must not delete the key.
#[tokio::test]
async fn cancelled_call_does_not_release_a_lock_held_by_the_same_lease() {
    let dir = TempDir::new("locks-parallel");
    let mut servers = Server::start_cluster(dir.path(), 3, &[LONG_REQUESTS]);
    // Pause a follower: pausing the leader would block all writes.
    let follows = (leader(&servers).await + 1) % 3;
    let mut lagging = servers.remove(follows);
    let (here, there) = (servers[0].channel(), lagging.channel());
    let (holder, client) = (lease(&here).await, lease(&here).await);
    let held = lock(&here, holder).await.expect("it is free");
    let first = tokio::spawn(lock(&here, client));
    until_waiting(&here, 2).await;
    let second = tokio::spawn(lock(&there, client));
    let rewritten = async { while queue_entries(&here).await[1].version != 2 {} };
    let rewritten = tokio::time::timeout(TIMEOUT, rewritten).await;
    rewritten.expect("in time");
    lagging.signal("-STOP");
    second.abort();
    unlock(&here, held).await;
    let result = tokio::time::timeout(TIMEOUT, first).await;
    let key = result.expect("in time").expect("no panic");
    lagging.signal("-CONT");
    // A graceful stop waits for the cleanup.
    let stopped = tokio::task::spawn_blocking(move || lagging.stop()).await;
    stopped.expect("an end");
    assert_eq!(queue_keys(&here).await, [key.expect("the lock")]);
}

#[tokio::test]
async fn key_of_a_cancelled_call_is_deleted_once_writes_work_again() {
    let dir = TempDir::new("locks-left");
    let server = Server::start(dir.path(), &[]);
    let channel = server.channel();
    let maintenance = || MaintenanceClient::new(channel.clone());
    let alarm = async |action: AlarmAction| {
        let request = AlarmRequest {
            action: action as i32,
            member_id: 1,
            alarm: AlarmType::Corrupt as i32,
        };
        maintenance().alarm(request).await.expect("an answer");
    };
    let applied = async || {
        let status = maintenance().status(StatusRequest {}).await;
        status.expect("a status").into_inner().raft_applied_index
    };
    lock(&channel, lease(&channel).await)
        .await
        .expect("it is free");
    let waiting = tokio::spawn(lock(&channel, lease(&channel).await));
    until_waiting(&channel, 2).await;
    alarm(AlarmAction::Activate).await;
    let before = applied().await;
    waiting.abort();
    eventually_within(TIMEOUT, "a failed deletion", async || {
        applied().await > before
    })
    .await;
    alarm(AlarmAction::Deactivate).await;
    until_waiting(&channel, 1).await;
}

#[tokio::test]
async fn disconnect_cancels_a_lock_call_whose_chunked_body_ends_late() {
    let dir = TempDir::new("locks-chunked");
    let server = Server::start(dir.path(), &[]);
    let channel = server.channel();
    lock(&channel, lease(&channel).await)
        .await
        .expect("it is free");
    let body = format!(
        r#"{{"name":"bG9jaw==","lease":"{}"}}"#,
        lease(&channel).await
    );
    let head = "POST /v3/lock/lock HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked";
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port())).expect("it listens");
    write!(socket, "{head}\r\n\r\n{:x}\r\n{body}\r\n", body.len()).expect("sent");
    until_waiting(&channel, 2).await;
    socket.write_all(b"0\r\n\r\n").expect("sent");
    drop(socket);
    until_waiting(&channel, 1).await;
}
