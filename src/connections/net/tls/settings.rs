//! Protocol versions and cipher suites by the names that etcd gives them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_text::go;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::{ALL_VERSIONS, CipherSuite, ProtocolVersion, SupportedProtocolVersion};
use tracing::warn;

const VERSIONS: [(&str, ProtocolVersion); 2] = [
    ("TLS1.2", ProtocolVersion::TLSv1_2),
    ("TLS1.3", ProtocolVersion::TLSv1_3),
];

/// Suites that etcd accepts but kv ignores: they lack forward secrecy or authenticated encryption.
const WEAK: [&str; 16] = [
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
];

/// The suites of TLS 1.3. As in Go, a list may name them, and all of them are enabled regardless.
const TLS_1_3: [&str; 3] = [
    "TLS_AES_128_GCM_SHA256",
    "TLS_AES_256_GCM_SHA384",
    "TLS_CHACHA20_POLY1305_SHA256",
];

/// Which versions and suites may be used. The default is all that are safe.
#[derive(Clone, Debug)]
pub struct Settings {
    pub(crate) versions: Vec<&'static SupportedProtocolVersion>,
    pub(crate) provider: Arc<CryptoProvider>,
    /// The clock by which certificates are issued and verified.
    pub(crate) clock: Arc<dyn TimeProvider>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            versions: ALL_VERSIONS.to_vec(),
            provider: Arc::new(aws_lc_rs::default_provider()),
            clock: Arc::new(DefaultTimeProvider),
        }
    }
}

impl Settings {
    /// Parses the flags for TLS versions and cipher suites. Fails if one is invalid, and logs a warning for each
    /// ignored suite.
    pub fn new(min: &str, max: &str, suites: &[String]) -> Result<Settings, String> {
        Policy::parse(min, max, suites)?.settings()
    }

    pub(crate) fn now(&self) -> SystemTime {
        let seconds = self.clock.current_time().map_or(0, |now| now.as_secs());
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }
}

/// The flags for TLS versions and cipher suites, parsed.
#[derive(Clone, Debug)]
pub struct Policy {
    /// An error if the cipher suites are invalid. etcd reports that only when it sets up its listeners.
    settings: Result<Settings, String>,
    /// The requested suites that are in `WEAK`.
    ignored: Vec<String>,
}

impl Policy {
    /// Fails if the versions are invalid. `suites` applies only to TLS 1.2: the suites of TLS 1.3 are not configurable.
    pub fn parse(min: &str, max: &str, suites: &[String]) -> Result<Policy, String> {
        let all = Settings::default();
        let (min, max) = check_versions(min, max, suites)?;
        let versions = all.versions.into_iter();
        let versions = versions.filter(|supported| (min..=max).contains(&rank(supported.version)));

        let provider = if suites.is_empty() {
            Ok(all.provider)
        } else {
            limited(suites, max).map(Arc::new)
        };

        Ok(Policy {
            settings: provider.map(|provider| Settings {
                versions: versions.collect(),
                provider,
                clock: all.clock,
            }),
            ignored: suites
                .iter()
                .filter(|name| is_weak(name))
                .cloned()
                .collect(),
        })
    }

    /// Logs a warning for each ignored suite. Fails if the cipher suites are invalid.
    pub fn settings(&self) -> Result<Settings, String> {
        for name in &self.ignored {
            warn!(
                suite = name,
                "ignoring a weak TLS cipher suite; remove it from --cipher-suites"
            );
        }
        self.settings.clone()
    }
}

fn is_weak(name: &str) -> bool {
    WEAK.contains(&name)
}

fn rank(version: ProtocolVersion) -> usize {
    let known = VERSIONS.iter().position(|(_, known)| *known == version);
    known.unwrap_or_default()
}

/// Checks that the TLS version and cipher suite flags are consistent. Returns the versions' positions in `VERSIONS`.
fn check_versions(min: &str, max: &str, suites: &[String]) -> Result<(usize, usize), String> {
    let find = |name: &str, default: usize| match name {
        "" => Ok(default),
        _ => VERSIONS
            .iter()
            .position(|(known, _)| *known == name)
            .ok_or_else(|| {
                format!(
                    "unexpected TLS version {} (must be one of: TLS1.2, TLS1.3)",
                    go::quote_text(name)
                )
            }),
    };

    let oldest = find(min, 0)?;
    let newest = find(max, VERSIONS.len() - 1)?;
    if oldest > newest {
        return Err(format!(
            "min version ({min}) is greater than max version ({max})"
        ));
    }

    if oldest > 0 && !suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".into());
    }
    Ok((oldest, newest))
}

/// Returns rustls's default crypto provider, with its TLS 1.2 cipher suites limited to `names`.
fn limited(names: &[String], newest: usize) -> Result<CryptoProvider, String> {
    let mut provider = aws_lc_rs::default_provider();
    let known = |name: &str| {
        let mut suites = provider.cipher_suites.iter();
        suites.any(|suite| suite.tls13().is_none() && has_name(suite.suite(), name))
    };
    let is_valid = |name: &str| known(name) || is_weak(name) || TLS_1_3.contains(&name);

    if let Some(name) = names.iter().find(|name| !is_valid(name)) {
        return Err(format!(
            "unexpected TLS cipher suite {}",
            go::quote_text(name)
        ));
    }
    if newest == 0 && !names.iter().any(|name| known(name)) {
        return Err(
            "--cipher-suites has no supported suite for TLS 1.2; add one with ECDHE and GCM".into(),
        );
    }

    let is_chosen = |suite| names.iter().any(|name| has_name(suite, name));
    provider
        .cipher_suites
        .retain(|suite| suite.tls13().is_some() || is_chosen(suite.suite()));
    Ok(provider)
}

/// Returns true if `name` names the suite. Also accepts the older, shorter names of ChaCha20 suites.
fn has_name(suite: CipherSuite, name: &str) -> bool {
    let full = suite.as_str().unwrap_or_default();
    let is_chacha = full.ends_with("_POLY1305_SHA256");
    let is_short_name = is_chacha && full.strip_suffix("_SHA256") == Some(name);
    full == name || is_short_name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_versions_and_suites_get_etcds_error_messages() {
        let cases = [
            ("TLS1.2", "", "", Ok((2, 9))),
            ("", "TLS1.2", "", Ok((1, 9))),
            ("TLS1.3", "TLS1.3", "", Ok((1, 9))),
            (
                "TLS1.2",
                "",
                "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_RC4_128_SHA",
                Ok((2, 4)),
            ),
            (
                "TLS1.1",
                "",
                "",
                Err(r#"unexpected TLS version "TLS1.1" (must be one of: TLS1.2, TLS1.3)"#),
            ),
            (
                "TLS1.3",
                "TLS1.2",
                "",
                Err("min version (TLS1.3) is greater than max version (TLS1.2)"),
            ),
            (
                "TLS1.3",
                "",
                "x",
                Err("cipher suites cannot be configured when only TLS1.3 is enabled"),
            ),
            (
                "",
                "",
                "TLS_AES_256_GCM_SHA384,TLS_CHACHA20_POLY1305_SHA256",
                Ok((2, 3)),
            ),
            (
                "",
                "",
                "TLS_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                Ok((2, 4)),
            ),
            ("", "", "x", Err(r#"unexpected TLS cipher suite "x""#)),
            (
                "",
                "TLS1.2",
                "TLS_RSA_WITH_RC4_128_SHA",
                Err(
                    "--cipher-suites has no supported suite for TLS 1.2; add one with ECDHE and GCM",
                ),
            ),
        ];
        for (min, max, suites, expected) in cases {
            let suites = suites.split(',').filter(|name| !name.is_empty());
            let suites: Vec<String> = suites.map(str::to_string).collect();
            let settings = Settings::new(min, max, &suites);
            let counts = settings.map(|settings| {
                (
                    settings.versions.len(),
                    settings.provider.cipher_suites.len(),
                )
            });
            assert_eq!(
                counts,
                expected.map_err(str::to_string),
                "{min} {max} {suites:?}"
            );
        }
    }
}
