//! Each case is a real handshake, in TLS 1.2 and in TLS 1.3.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SigningKey, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{
    ClientConfig, ClientConnection, ConnectionCommon, Error, ServerConfig, ServerConnection,
};
use x509_parser::asn1_rs::{Any, FromDer};

use crate::tls::files::Revoked;
use crate::tls::verify::{ClientVerifier, Rules, ServerVerifier, Trusted};
use crate::tls::{Settings, errors};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

type Change = fn(&mut CertificateParams);

/// A certificate, followed by any others that its holder sends, and a private key.
struct Holder {
    chain: Vec<CertificateDer<'static>>,
    issuer: Issuer<'static, KeyPair>,
}

impl Holder {
    /// Creates a certificate of version 3. Without a `signer`, it is self-signed.
    fn new(name: &str, signer: Option<&Holder>, change: impl Fn(&mut CertificateParams)) -> Holder {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);

        let key = KeyPair::generate().unwrap();
        let certificate = match signer {
            Some(signer) => params.signed_by(&key, &signer.issuer),
            None => params.self_signed(&key),
        };
        Holder {
            chain: vec![certificate.unwrap().into()],
            issuer: Issuer::new(params, key),
        }
    }

    /// Signs a certificate of version 1. It is one of version 3 without its first field, the version.
    fn sign(&self, name: &str, change: Change) -> Holder {
        let mut holder = Holder::new(name, Some(self), change);
        let parts = fields(&holder.chain[0]);
        let content = encode(SEQUENCE, &fields(parts[0])[1..]);
        let signature = self.issuer.key().sign(&content).unwrap();
        let signature = encode(BIT_STRING, &[&[0], &signature]);

        holder.chain = vec![encode(SEQUENCE, &[&content, parts[1], &signature]).into()];
        holder
    }

    fn resolver(&self) -> Arc<SingleCertAndKey> {
        let key = PrivateKeyDer::try_from(self.issuer.key().serialize_der()).unwrap();
        let key = Settings::default()
            .provider
            .key_provider
            .load_private_key(key);
        Arc::new(CertifiedKey::new(self.chain.clone(), key.unwrap()).into())
    }
}

/// Splits a DER sequence.
fn fields(sequence: &[u8]) -> Vec<&[u8]> {
    let mut rest = Any::from_der(sequence).unwrap().1.data;
    let mut fields = Vec::new();
    while let Ok((next, _)) = Any::from_der(rest) {
        fields.push(&rest[..rest.len() - next.len()]);
        rest = next;
    }
    fields
}

fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let header = match (content.len() as u16).to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header, content].concat()
}

fn mark_as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn send<A, B>(from: &mut ConnectionCommon<A>, to: &mut ConnectionCommon<B>) -> Result<(), Error> {
    let mut bytes = Vec::new();
    from.write_tls(&mut bytes).unwrap();

    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread).unwrap();
        to.process_new_packets()?;
    }
    Ok(())
}

/// Connects to a server that trusts `ca`. Returns the server's error.
fn connect(client: &Holder, ca: &Holder, rules: Rules) -> Result<(), String> {
    let provider = Settings::default().provider;
    let trusted = Trusted::of(ca.chain.clone()).unwrap();
    let clients = ClientVerifier::new(trusted, rules, provider.clone());
    let server_config = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(Arc::new(clients))
        .with_cert_resolver(Holder::new("server", None, |_| {}).resolver());

    let [old, new] = [&TLS12, &TLS13].map(|version| {
        let any_server = ServerVerifier::new(None, Rules::default(), provider.clone());
        let config = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(any_server))
            .with_client_cert_resolver(client.resolver());
        let mut client =
            ClientConnection::new(config.into(), "server".try_into().unwrap()).unwrap();
        let mut server = ServerConnection::new(server_config.clone().into()).unwrap();

        while server.is_handshaking() {
            send(&mut client, &mut server).map_err(|error| errors::reason(&error))?;
            send(&mut server, &mut client).unwrap();
        }
        Ok(())
    });
    assert_eq!(old.is_ok(), new.is_ok(), "{old:?} {new:?}");
    new
}

#[track_caller]
fn assert_rejected(client: &Holder, ca: &Holder, reason: &str) {
    let error = connect(client, ca, Rules::default()).expect_err(reason);
    assert!(error.contains(reason), "{error}");
}

#[test]
fn client_of_a_trusted_ca_is_accepted_only_with_its_key() {
    let ca = Holder::new("ca", None, mark_as_ca);
    let mut alice = ca.sign("alice", |_| {});
    assert_eq!(connect(&alice, &ca, Rules::default()), Ok(()));

    alice.issuer = ca.sign("mallory", |_| {}).issuer;
    assert_rejected(&alice, &ca, "BadSignature");
}

#[test]
fn wrong_dates_and_extensions_are_rejected() {
    let ca = Holder::new("ca", None, mark_as_ca);
    let cases: [(Change, &str); 3] = [
        (
            |leaf| leaf.not_after = date_time_ymd(2001, 1, 1),
            "is after",
        ),
        (
            |leaf| leaf.not_before = date_time_ymd(3000, 1, 1),
            "is before",
        ),
        (mark_as_ca, "version 1"),
    ];
    for (change, reason) in cases {
        assert_rejected(&ca.sign("alice", change), &ca, reason);
    }
}

#[test]
fn foreign_and_forged_certificates_are_rejected() {
    let ca = Holder::new("ca", None, mark_as_ca);
    for name in ["other", "ca"] {
        let other = Holder::new(name, None, mark_as_ca);
        let mut client = other.sign("root", |_| {});
        assert_rejected(&client, &ca, "unknown authority");

        client.chain.extend(other.chain);
        assert_rejected(&client, &ca, "version 1");
    }

    let mut client = ca.sign("user", |_| {});
    let mut bytes = client.chain[0].to_vec();
    let name = bytes.windows(4).position(|part| part == b"user").unwrap();
    bytes[name..name + 4].copy_from_slice(b"root");
    client.chain = vec![bytes.into()];
    assert_rejected(&client, &ca, "unknown authority");
}

#[test]
fn issuer_must_be_a_valid_ca_for_all_clients() {
    let constrain: Change = |ca| {
        ca.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("example".into())],
            excluded_subtrees: Vec::new(),
        });
    };
    let cases: [(Change, &str); 5] = [
        (|ca| ca.not_after = date_time_ymd(2001, 1, 1), "is after"),
        (|ca| ca.is_ca = IsCa::ExplicitNoCa, "unknown authority"),
        (
            |ca| ca.key_usages = vec![KeyUsagePurpose::CrlSign],
            "unknown authority",
        ),
        (
            |ca| ca.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            "key usage",
        ),
        (constrain, "version 1"),
    ];
    for (change, reason) in cases {
        let ca = Holder::new("ca", None, |params| {
            mark_as_ca(params);
            change(params);
        });
        assert_rejected(&ca.sign("alice", |_| {}), &ca, reason);
    }
}

#[test]
fn holder_cannot_act_as_a_ca() {
    let ca = Holder::new("ca", None, mark_as_ca);
    let alice = ca.sign("alice", |_| {});
    for mut root in [
        alice.sign("root", |_| {}),
        Holder::new("root", Some(&alice), |_| {}),
    ] {
        root.chain.extend(alice.chain.clone());
        assert!(connect(&root, &ca, Rules::default()).is_err());
    }
}

#[test]
fn intermediate_counts_only_if_it_is_trusted_itself() {
    let ca = Holder::new("ca", None, mark_as_ca);
    let intermediate = Holder::new("intermediate", Some(&ca), mark_as_ca);
    let mut alice = intermediate.sign("alice", |_| {});
    alice.chain.extend(intermediate.chain.clone());

    assert_rejected(&alice, &ca, "issue it again");
    assert_eq!(connect(&alice, &intermediate, Rules::default()), Ok(()));
}

#[test]
fn revocations_and_allowed_names_apply() {
    let ca = Holder::new("ca", None, mark_as_ca);
    let alice = ca.sign("alice", |leaf| leaf.serial_number = Some(7.into()));
    let admits = |rules| connect(&alice, &ca, rules).is_ok();

    let revoking = |serial| Rules {
        revoked: Some(Revoked([vec![serial]].into())),
        ..Rules::default()
    };
    assert!(!admits(revoking(7)));
    assert!(admits(revoking(8)));

    let naming = |name: &str| Rules {
        common_names: vec![name.into()],
        ..Rules::default()
    };
    assert!(admits(naming("alice")));
    assert!(!admits(naming("bob")));
    assert!(!admits(Rules {
        hosts: vec!["alice".into()],
        ..Rules::default()
    }));
}
