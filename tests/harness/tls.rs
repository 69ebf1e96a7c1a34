//! Certificates, the flags that use them, and a small server that greets a client by its common name.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use kv_net::rpc::body::Body;
use kv_net::tls::{Acceptor, Endpoint, Options};
use kv_net::{Bound, Dialer, Remote, RequestBody, Service, Settings, Target, Url};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use tokio_util::sync::CancellationToken;

use crate::harness::{Server, free_port};

pub const TIMEOUT: Duration = Duration::from_secs(20);

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub pem: String,
}

impl Authority {
    pub fn new(name: &str) -> Authority {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("a certificate").pem();
        Authority {
            issuer: Issuer::new(params, key),
            pem,
        }
    }

    /// Returns a certificate revocation list for the certificates in these files.
    pub fn revoke(&self, certs: &[&str]) -> String {
        let now = rcgen::date_time_ymd(2026, 1, 1);
        let revoked = certs.iter().map(|path| {
            let text = fs::read(path).expect("a file");
            let (_, pem) = x509_parser::pem::parse_x509_pem(&text).expect("a certificate");
            let parsed = pem.parse_x509().expect("a certificate");
            RevokedCertParams {
                serial_number: SerialNumber::from_slice(parsed.raw_serial()),
                revocation_time: now,
                reason_code: None,
                invalidity_date: None,
            }
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: rcgen::date_time_ymd(2027, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let signed = list.signed_by(&self.issuer).expect("a signature");
        signed.pem().expect("text")
    }

    /// Writes a certificate for 127.0.0.1 and its key.
    pub fn issue(&self, common_name: &str, cert: &str, key: &str) {
        self.issue_for("127.0.0.1", common_name, cert, key);
    }

    pub fn issue_for(&self, host: &str, common_name: &str, cert: &str, key: &str) {
        self.sign(named(common_name, &[host]), cert, key);
    }

    /// Writes a new key and then its certificate, in the order that a careful operator uses.
    pub fn sign(&self, params: CertificateParams, cert: &str, key: &str) {
        let own = KeyPair::generate().expect("a key");
        let signed = params.signed_by(&own, &self.issuer).expect("a signature");
        replace(key, &own.serialize_pem());
        replace(cert, &signed.pem());
    }
}

/// Returns certificate parameters with this common name and these hosts.
pub fn named(common_name: &str, hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| host.to_string()).collect();
    let mut params = CertificateParams::new(hosts).expect("hosts");
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
}

/// Replaces a file atomically.
pub fn replace(path: &str, text: &str) {
    let new = format!("{path}.new");
    fs::write(&new, text).expect("a file");
    fs::rename(new, path).expect("a file");
}

/// Writes a certificate signed by `authority`, its key, and a CA file that trusts `trusted`.
pub fn files(dir: &Path, name: &str, authority: &Authority, trusted: &Authority) -> Options {
    let path = |end: &str| dir.join(format!("{name}.{end}")).display().to_string();
    let options = Options {
        cert: path("crt"),
        key: path("key"),
        trusted_ca: path("ca"),
        client_cert_auth: true,
        ..Options::default()
    };
    authority.issue(name, &options.cert, &options.key);
    replace(&options.trusted_ca, &trusted.pem);
    options
}

/// Responds with the common name of the client's certificate.
struct Greeter;

impl Service for Greeter {
    async fn call(&self, _: Request<RequestBody>, remote: Arc<Remote>) -> Response<Body> {
        let name = remote.common_name.clone().unwrap_or_default();
        Response::new(Body::text(name))
    }
}

/// Serves [`Greeter`] over TLS until the test ends.
pub fn greet(options: &Options) -> Target {
    let url = Url::parse(&format!("https://127.0.0.1:{}", free_port())).expect("an address");
    let bound = Bound::bind(&url, false).expect("a free port");
    let settings = Settings {
        is_essential: false,
        max_concurrent_streams: 10,
        keepalive_interval: Duration::ZERO,
        keepalive_timeout: Duration::ZERO,
        http1: true,
        http2: true,
        tls: Some(Arc::new(
            Acceptor::new(options, Endpoint::Client).expect("good files"),
        )),
    };
    let stop = CancellationToken::new();
    tokio::spawn(kv_net::serve(bound, Arc::new(Greeter), settings, stop));
    url.target()
}

pub async fn ask(target: &Target, options: Options) -> Result<String, String> {
    let page = Dialer::new(options).get(target, "/", TIMEOUT).await;
    page.map(|page| page.text())
        .map_err(|error| error.to_string())
}

/// Adds the flags that enable TLS for clients and peers.
pub fn secure(server: &mut Server, options: &Options) {
    let client = server.client_url().replace("http", "https");
    let peer = server.peer_url().replace("http", "https");
    let Options {
        cert,
        key,
        trusted_ca,
        ..
    } = options;
    for flag in [
        format!("--listen-client-urls={client}"),
        format!("--advertise-client-urls={client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--cert-file={cert}"),
        format!("--key-file={key}"),
        format!("--trusted-ca-file={trusted_ca}"),
        "--client-cert-auth".into(),
        format!("--peer-cert-file={cert}"),
        format!("--peer-key-file={key}"),
        format!("--peer-trusted-ca-file={trusted_ca}"),
        "--peer-client-cert-auth".into(),
    ] {
        server.add_flag(flag);
    }
}
