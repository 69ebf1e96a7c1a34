//! Checks that a peer's certificate names the host that its connection comes from.

use std::io;
use std::net::IpAddr;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kv_interfaces::os_text;
use kv_text::go;
use rustls::pki_types::CertificateDer;
use x509_parser::oid_registry::OID_X509_EXT_SUBJECT_ALT_NAME;

use super::{files, subject};
use crate::{dns, hosts};

/// The DER tags of alternative names.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// The hosts that a certificate is for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Names {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

/// Rejects a certificate that names hosts, but not the one at `remote`. The error text is that of Go.
pub(crate) async fn check(certificate: &CertificateDer<'_>, remote: IpAddr) -> io::Result<()> {
    let malformed = "x509: certificate has a malformed subjectAltName; create a new one";
    let names = Names::of(certificate).ok_or_else(|| io::Error::other(malformed))?;
    let remote = remote.to_canonical();
    if names.allow(remote) {
        return Ok(());
    }

    if names.hosts.is_empty() {
        let valid = names.addresses.iter().map(IpAddr::to_string);
        let valid = valid.collect::<Vec<_>>().join(", ");
        let text = format!("x509: certificate is valid for {valid}, not {remote}");
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, text));
    }

    let mut failure = None;
    let is_named = async {
        let found = dns::reverse_lookup(remote).await;
        let found = found.map_err(|error| failure = Some(error));
        found.iter().flatten().any(|name| names.match_host(name))
    };
    let is_resolved = async {
        let exact = names.hosts.iter().filter(|host| !host.starts_with("*."));
        let lookups = exact.map(|host| format!("{host}:0"));
        let lookups: FuturesUnordered<_> = lookups.map(|host| resolves_to(host, remote)).collect();
        lookups.any(std::future::ready).await
    };

    // Look up both directions at once, because many name servers do not answer reverse lookups.
    tokio::select! {
        biased;
        true = is_named => return Ok(()),
        true = is_resolved => return Ok(()),
        else => {}
    }

    let why = failure.map(|error| format!(" ({})", os_text(&error)));
    let text = format!(
        "tls: \"{remote}\" does not match any of DNSNames {}{}",
        go::quote_list(&names.hosts),
        why.unwrap_or_default()
    );
    Err(io::Error::other(text))
}

/// Returns true if the certificate is for `host`, by the rules of Go. Text that is neither an IP address nor a host
/// name, such as a wildcard, must be in the certificate literally.
pub(crate) fn names_host(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let names = Names::of(certificate).unwrap_or_default();
    let in_brackets = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    if let Ok(address) = in_brackets.unwrap_or(host).parse::<IpAddr>() {
        return names.addresses.contains(&address.to_canonical());
    }

    let has = |wanted: &str| {
        names
            .hosts
            .iter()
            .any(|name| name.eq_ignore_ascii_case(wanted))
    };
    let relative = host.strip_suffix('.').unwrap_or(host);
    if !relative.split('.').all(is_label) {
        return !relative.is_empty() && has(host);
    }

    let wildcard = relative
        .split_once('.')
        .map(|(_, domain)| format!("*.{domain}"));
    has(host) || has(relative) || wildcard.as_deref().is_some_and(has)
}

/// Returns the host names and then the IP addresses that a certificate is for.
pub(crate) fn listed_names(certificate: &CertificateDer<'_>) -> Vec<String> {
    let names = Names::of(certificate).unwrap_or_default();
    let addresses = names.addresses.iter().map(IpAddr::to_string);
    names.hosts.into_iter().chain(addresses).collect()
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    !text.is_empty() && !text.starts_with('-') && text.bytes().all(is_allowed)
}

async fn resolves_to(host: String, remote: IpAddr) -> bool {
    let addresses = hosts::resolve(&host).await.unwrap_or_default();
    addresses
        .iter()
        .any(|address| address.ip().to_canonical() == remote)
}

impl Names {
    /// Returns `None` if a name is malformed. Skipping it could leave no names, which allows every address.
    fn of(certificate: &CertificateDer<'_>) -> Option<Names> {
        let parsed = files::parse(certificate).ok()?;
        let extension = parsed.get_extension_unique(&OID_X509_EXT_SUBJECT_ALT_NAME);
        let Some(extension) = extension.ok()? else {
            return Some(Names::default());
        };

        let mut found = Names::default();
        for (tag, bytes) in subject::sequence(extension.value)? {
            match tag {
                IP_ADDRESS => found.addresses.push(address(bytes)?),
                DNS_NAME if !bytes.is_ascii() => return None,
                DNS_NAME => found.hosts.push(String::from_utf8_lossy(bytes).into()),
                _ => {}
            }
        }
        Some(found)
    }

    /// Returns true if the certificate lists the IP address `remote`, or lists no hosts at all. No DNS lookup is needed
    /// then.
    fn allow(&self, remote: IpAddr) -> bool {
        let is_for_all = self.addresses.is_empty() && self.hosts.is_empty();
        is_for_all || self.addresses.contains(&remote)
    }

    /// Checks the result of a reverse lookup. As in etcd, a wildcard matches any number of labels here.
    fn match_host(&self, name: &str) -> bool {
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        self.hosts.iter().any(|host| {
            let host = host.trim_end_matches('.').to_ascii_lowercase();
            match host.strip_prefix("*.") {
                Some(domain) => name.ends_with(&format!(".{domain}")),
                None => host == name,
            }
        })
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        _ => <[u8; 16]>::try_from(bytes)
            .ok()
            .map(|bytes| IpAddr::from(bytes).to_canonical()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverse_lookup_matches_any_name_below_a_wildcard() {
        let names = Names {
            addresses: Vec::new(),
            hosts: vec!["*.etcd.Example".into(), "one".into()],
        };
        let cases = [
            ("m1.etcd.example.", true),
            ("a.m1.etcd.example", true),
            ("my-etcd.example", false),
            ("etcd.example", false),
            ("ONE", true),
            ("two", false),
        ];
        for (name, matches) in cases {
            assert_eq!(names.match_host(name), matches, "{name}");
        }
    }

    #[test]
    fn malformed_name_is_neither_skipped_nor_a_host() {
        const CONSTRUCTED: u8 = 0x20;

        let key = rcgen::KeyPair::generate().unwrap();
        for (tag, byte, hosts) in [
            (DNS_NAME, b'a', Some(1)),
            (DNS_NAME | CONSTRUCTED, b'a', Some(0)),
            (DNS_NAME, 0xff, None),
            (IP_ADDRESS, 1, None),
        ] {
            let content = vec![0x30, 3, tag, 1, byte];
            let extension = rcgen::CustomExtension::from_oid_content(&[2, 5, 29, 17], content);
            let mut params = rcgen::CertificateParams::default();
            params.custom_extensions.push(extension);

            let names = Names::of(params.self_signed(&key).unwrap().der());
            assert_eq!(names.map(|names| names.hosts.len()), hosts, "{tag:x}");
        }
    }
}
