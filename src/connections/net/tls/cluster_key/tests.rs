//! Handshakes between members whose keys or clocks differ.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::{fs, io};

use http::{Request, Response};
use kv_runtime::task;
use kv_runtime::testing::wait::block_until;
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use tempfile::NamedTempFile;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::rpc::body::Body;
use crate::tls::reloading::SETTLED_AFTER;
use crate::tls::{Acceptor, Endpoint, Mismatch, Options, mismatch};
use crate::{Bound, Dialer, Remote, RequestBody, Service, Target, Url};

/// A day in 2024, counted from 1970.
const TODAY: u32 = 20_000;

/// A clock that shows the start of a day.
#[derive(Debug)]
struct Calendar(AtomicU32);

impl TimeProvider for Calendar {
    fn current_time(&self) -> Option<UnixTime> {
        let day = self.0.load(Ordering::SeqCst);
        Some(UnixTime::since_unix_epoch(DAY * day))
    }
}

struct Empty;

impl Service for Empty {
    async fn call(&self, _: Request<RequestBody>, _: Arc<Remote>) -> Response<Body> {
        Response::new(Body::empty())
    }
}

/// The peer listener and the dialer of a member.
struct Member {
    file: NamedTempFile,
    clock: Arc<Calendar>,
    acceptor: Arc<Acceptor>,
    dialer: Dialer,
    target: Target,
    _listener: Box<dyn Send>,
}

impl Member {
    fn start(key: &ClusterKey, day: u32) -> Member {
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, key.to_text()).unwrap();
        // A young file is reloaded for each handshake, which would hide a missing renewal.
        let written = fs::metadata(&file).unwrap().modified().unwrap();
        block_until("the key file has settled", || {
            written.elapsed().is_ok_and(|age| age > 2 * SETTLED_AFTER)
        });
        let clock = Arc::new(Calendar(day.into()));
        let mut options = Options::default().with_cluster_key(Issuance {
            user: "",
            path: file.path().display().to_string(),
            port: Port::Peer,
            hosts: vec!["elsewhere.invalid".into()],
        });
        options.settings.clock = clock.clone();
        let acceptor = Arc::new(Acceptor::new(&options, Endpoint::Peer).unwrap());
        // No certificate names this address, or the one from which members connect.
        let url = |port: u16| Url::parse(&format!("https://127.0.0.2:{port}")).unwrap();
        let dialer = Dialer::new(options).from_address("127.0.0.3".parse().ok());
        let bound = Bound::bind(&url(0), false).unwrap();
        let target = url(bound.port().unwrap()).target();
        let settings = crate::Settings {
            is_essential: false,
            max_concurrent_streams: 10,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            http1: true,
            http2: false,
            tls: Some(acceptor.clone()),
        };
        let serve = crate::serve(bound, Arc::new(Empty), settings, CancellationToken::new());
        Member {
            file,
            clock,
            acceptor,
            dialer,
            target,
            _listener: Box::new(task::spawn("peer listener", serve)),
        }
    }

    fn set_day(&self, day: u32) {
        self.clock.0.store(day, Ordering::SeqCst);
    }

    async fn call(&self, other: &Member) -> io::Result<()> {
        let page = self.dialer.get(&other.target, "/", Duration::from_secs(60));
        page.await.map(drop)
    }
}

async fn assert_connected(a: &Member, b: &Member) {
    a.call(b).await.unwrap();
    b.call(a).await.unwrap();
}

/// Both members must learn the cause, whichever of them rejects a certificate.
async fn assert_mismatch(a: &Member, b: &Member, cause: Mismatch, words: &str) {
    for (from, to) in [(a, b), (b, a)] {
        let error = from.call(to).await.unwrap_err();
        assert_eq!(mismatch(&error), Some(cause), "{error}");
        assert!(error.to_string().contains(words), "{error}");
    }
}

#[tokio::test]
async fn members_renew_their_certificates_for_400_days() {
    let key = ClusterKey::generate().unwrap();
    let (a, b) = (Member::start(&key, TODAY), Member::start(&key, TODAY));
    // The day, and the day on which the certificate then expires.
    for (day, expiry) in [(0, 90), (44, 90), (45, 135), (400, 490)] {
        a.set_day(TODAY + day);
        b.set_day(TODAY + day);
        assert_connected(&a, &b).await;
        let expiry = SystemTime::UNIX_EPOCH + DAY * (TODAY + expiry);
        assert_eq!(a.acceptor.until(), Some(expiry), "day {day}");
    }
}

#[tokio::test]
async fn wrong_clock_is_named_until_it_is_corrected() {
    let key = ClusterKey::generate().unwrap();
    for day in [0, TODAY - 2, TODAY + 2, TODAY + 400] {
        let (a, b) = (Member::start(&key, TODAY), Member::start(&key, day));
        assert_mismatch(&a, &b, Mismatch::Clock, "clocks").await;
        b.set_day(TODAY);
        assert_connected(&a, &b).await;
    }
}

#[tokio::test]
async fn key_of_another_cluster_is_named() {
    let [a, b] = [(); 2].map(|()| Member::start(&ClusterKey::generate().unwrap(), TODAY));
    assert_mismatch(&a, &b, Mismatch::Key, "different cluster keys").await;
}

#[tokio::test]
async fn members_connect_if_they_are_one_step_of_a_rotation_apart() {
    let mut key = ClusterKey::generate().unwrap();
    let [a, b, outdated] = [(); 3].map(|()| Member::start(&key, TODAY));
    for step in [ClusterKey::add, ClusterKey::switch, ClusterKey::finish] {
        step(&mut key).unwrap();
        for member in [&a, &b] {
            fs::write(&member.file, key.to_text()).unwrap();
            assert_connected(&a, &b).await;
        }
    }
    assert_mismatch(&a, &outdated, Mismatch::Key, "different cluster keys").await;
}

#[tokio::test]
async fn damaged_key_file_is_ignored_and_never_quoted() {
    let key = ClusterKey::generate().unwrap();
    let (a, b) = (Member::start(&key, TODAY), Member::start(&key, TODAY));
    assert_connected(&a, &b).await;
    let text = key.to_text();
    for damaged in ["", &text[..text.len() - 9], &text.replace("kv1:", "kv2:")] {
        fs::write(&a.file, damaged).unwrap();
        let error = ClusterKey::read(a.file.path().to_str().unwrap()).err();
        let error = error.expect("a rejection").text;
        assert!(error.contains("not a cluster key file"), "{error}");
        assert!(!error.contains(&text[10..30]), "{error}");
        assert_connected(&a, &b).await;
    }
}
