//! Fuzzes tokens, certificates and revocation lists. Mutated credentials must never grant access or crash the server.
//!
//! `SCALE` multiplies the duration of each test, and `SEED` repeats a run.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use fastrand::Rng;
use kv_net::rpc::Method;
use kv_net::tls::{Acceptor, Endpoint};
use x509_parser::pem::parse_x509_pem;

use crate::harness::auth::World;
use crate::harness::rpc::letter;
use crate::harness::tls::{Authority, ask, files, greet, replace};
use crate::harness::{TempDir, scaled, test_seed};

/// Returns the seeded random generator and the time at which to stop.
fn seed_and_deadline() -> (Rng, Instant) {
    let seed = test_seed();
    let seconds = scaled(1);
    let end = Instant::now() + Duration::from_secs(seconds);
    (Rng::with_seed(seed), end)
}

/// Mutates random bytes. Length and type bytes are as likely to be hit as any others.
fn mutate(random: &mut Rng, original: &[u8]) -> Vec<u8> {
    let mut bytes = original.to_vec();
    for _ in 0..random.u32(1..4) {
        let at = random.usize(..bytes.len().max(1));
        let end = (at + random.usize(..40)).min(bytes.len());
        match random.u32(..6) {
            0 | 1 if at < bytes.len() => bytes[at] ^= 1 << random.u32(..8),
            2 if at < bytes.len() => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.usize(..5)],
            3 => drop(bytes.drain(at..end)),
            4 => {
                let part = bytes[at..end].to_vec();
                bytes.splice(at..at, part);
            }
            _ => bytes.truncate(at.max(1)),
        }
    }
    bytes
}

fn der(pem: &str) -> Vec<u8> {
    let (_, block) = parse_x509_pem(pem.as_bytes()).expect("PEM");
    block.contents
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = text.as_bytes().chunks(64).map(String::from_utf8_lossy);
    let lines = lines.collect::<Vec<_>>().join("\n");
    format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n")
}

#[tokio::test]
async fn mutated_tokens_are_rejected() {
    let world = World::new().await;
    let root = world.caller("root").expect("a caller");
    let token = root.token.clone().expect("a token");
    let (mut random, end) = seed_and_deadline();
    let mut tried = 0;
    while Instant::now() < end || tried < 100 {
        let mut changed = mutate(&mut random, token.as_bytes());
        if random.bool() {
            changed.splice(..0, *b"Bearer ");
        }
        // Skip tokens that cannot be sent as a header value.
        let Ok(changed) = String::from_utf8(changed) else {
            continue;
        };
        let plain = changed.strip_prefix("Bearer ").unwrap_or(&changed);
        if plain == token || changed.parse::<http::HeaderValue>().is_err() {
            continue;
        }
        let answer =
            crate::harness::rpc::call(&root.channel, Method::Status, Some(&changed), Vec::new());
        assert_eq!(letter(&answer.await), 'T', "{changed:?}");
        tried += 1;
        // The real token expires after five minutes without use.
        if tried % 1000 == 0 {
            assert_eq!(letter(&root.call(Method::Status, Vec::new()).await), '.');
        }
    }
    println!("{tried} tokens");
    let answer = root.call(Method::Status, Vec::new()).await;
    assert_eq!(letter(&answer), '.');
}

#[tokio::test]
async fn mutated_certificates_are_rejected() {
    let dir = TempDir::new("forged-certificates");
    let authority = Authority::new("ours");
    let target = greet(&files(dir.path(), "server", &authority, &authority));
    let alice = files(dir.path(), "alice", &authority, &authority);
    let good = std::fs::read_to_string(&alice.cert).expect("a file");
    let original = der(&good);
    let (mut random, end) = seed_and_deadline();
    let mut tried = 0;
    while Instant::now() < end || tried < 20 {
        let changed = mutate(&mut random, &original);
        if changed == original {
            continue;
        }
        replace(&alice.cert, &pem("CERTIFICATE", &changed));
        let answer = ask(&target, alice.clone()).await;
        assert!(answer.is_err(), "{answer:?} by {changed:02x?}");
        tried += 1;
    }
    println!("{tried} certificates");
    replace(&alice.cert, &good);
    assert_eq!(ask(&target, alice).await, Ok("alice".into()));
}

/// Loading either succeeds or returns an error with a reason. It never panics.
#[test]
fn mutated_crls_and_ca_files_cause_no_panic() {
    let dir = TempDir::new("forged-lists");
    let authority = Authority::new("ours");
    let mut server = files(dir.path(), "server", &authority, &authority);
    server.crl = dir.path().join("crl").display().to_string();
    let list = der(&authority.revoke(&[&server.cert]));
    let trusted = der(&authority.pem);
    let (mut random, end) = seed_and_deadline();
    let (mut read, mut refused) = (0, 0);
    while Instant::now() < end || read + refused < 100 {
        let (lists, authorities) = if random.bool() {
            (mutate(&mut random, &list), trusted.clone())
        } else {
            (list.clone(), mutate(&mut random, &trusted))
        };
        if random.bool() {
            std::fs::write(&server.crl, &lists).expect("a file");
        } else {
            replace(&server.crl, &pem("X509 CRL", &lists));
        }
        replace(&server.trusted_ca, &pem("CERTIFICATE", &authorities));
        match Acceptor::new(&server, Endpoint::Client).map_err(|reason| reason.text) {
            Ok(_) => read += 1,
            Err(reason) => {
                assert!(!reason.is_empty());
                refused += 1;
            }
        }
    }
    println!("{read} were read, {refused} refused");
    assert!(refused > 0);
}
