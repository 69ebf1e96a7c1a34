//! Validates the members in `--initial-cluster`, and the addresses in `--join`.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use kv_interfaces::{Reason, reason};
use kv_net::Url;
use kv_text::go;

use super::{Config, FlagValues};

impl Config {
    /// Returns the initial members by name. For a new cluster, checks this member's entry against its peer URLs.
    ///
    /// `resolve` maps a host name to its IP address, so that two spellings of one address compare equal.
    pub(crate) fn bootstrap_members(
        &self,
        resolve: &dyn Fn(&str) -> Option<String>,
    ) -> Result<BTreeMap<String, Vec<Url>>, Reason> {
        let members = self.initial_cluster.members();
        let members = members.map_err(|error| error.context("error setting up initial cluster"))?;
        self.initial_cluster.check(&self.name)?;
        if !self.existing {
            self.check_own_urls(&members[&self.name], resolve)?;
        }
        Ok(members.clone())
    }

    fn check_own_urls(
        &self,
        own: &[Url],
        resolve: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), Reason> {
        let resolved = |urls: &[Url]| -> Vec<String> {
            let mut all: Vec<String> = urls.iter().map(|url| resolved(url, resolve)).collect();
            all.sort();
            all
        };
        let advertised = resolved(&self.advertise_peer);
        let listed = resolved(own);
        if advertised == listed {
            return Ok(());
        }

        let reason = advertised
            .iter()
            .zip(&listed)
            .find(|(left, right)| left != right)
            .filter(|_| advertised.len() == listed.len())
            .map_or_else(
                || {
                    format!(
                        "len({}) != len({})",
                        go::quote_list(&advertised),
                        go::quote_list(&listed)
                    )
                },
                |(left, right)| {
                    format!(
                        "resolved urls: {} != {}",
                        go::quote_text(left),
                        go::quote_text(right)
                    )
                },
            );

        let cluster = &self.initial_cluster;
        let checked = cluster.check_advertised(&self.name, &self.advertise_peer);
        checked.map_err(|error| error.map(|text| format!("{text} ({reason})")))
    }
}

/// Parses `--join`. An address without a scheme gets that of this member's peer URL, and by default port 2380.
pub(super) fn join_urls(typed: &FlagValues) -> Result<Vec<Url>, Reason> {
    let own = &typed.advertise_peer;
    let is_secure = own.iter().any(Url::is_secure);
    let scheme = if is_secure { "https" } else { "http" };
    let parse = |address: &str| {
        let url = if address.contains("://") {
            address.to_string()
        } else if address.parse::<Ipv6Addr>().is_ok() {
            format!("{scheme}://[{address}]:2380")
        } else if address.contains(':') && !address.ends_with(']') {
            format!("{scheme}://{address}")
        } else {
            format!("{scheme}://{address}:2380")
        };
        Url::parse(&url).map_err(|error| {
            let error = error.context(format!("invalid --join {address:?}"));
            error.map(|text| text + "; expected a peer URL or host[:port]")
        })
    };

    match typed.join.as_str() {
        "" => Ok(Vec::new()),
        text if text.split(',').any(|address| address.trim().is_empty()) => {
            Err(reason!("invalid --join {text:?}: remove the empty address"))
        }
        text => text.split(',').map(str::trim).map(parse).collect(),
    }
}

/// Returns the URL with its host name resolved. `localhost`, IP addresses and Unix sockets are unchanged.
pub(crate) fn resolved(url: &Url, resolve: &dyn Fn(&str) -> Option<String>) -> String {
    if url.can_be_bound() {
        return url.to_string();
    }
    match resolve(url.host()) {
        Some(address) => url.to_string().replacen(url.host(), &address, 1),
        None => url.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{config, typed};
    use super::*;

    #[test]
    fn join_completes_bare_addresses() {
        let secure = "--initial-advertise-peer-urls=https://b:1";
        let cases = [
            ("--join=a,c:7", "http://a:2380 http://c:7"),
            ("--join=::1,[::2]", "http://[::1]:2380 http://[::2]:2380"),
            ("--join=[::1]:7", "http://[::1]:7"),
            (
                &*format!("--join=a,http://c:7 {secure}"),
                "https://a:2380 http://c:7",
            ),
        ]
        .map(|(line, urls)| (config(&format!("--name=b {line}")).join, urls));
        for (join, urls) in cases {
            let join = Vec::from_iter(join.iter().map(Url::to_string));
            assert_eq!(join.join(" "), urls);
        }
    }

    #[test]
    fn join_needs_a_name_and_excludes_other_ways_to_start() {
        for (line, reason) in [
            ("--join=a", "--join needs --name"),
            ("--raise-revision", "needs --force-new-cluster"),
            ("--name=b --join=a --recover --init", "exclude --init"),
            ("--name=b --join=a --recover-from=f --wal-dir=w", "excludes"),
            ("--name=b --join=a,", "empty address"),
            ("--name=b --join=ftp://a:1", "expected a peer URL"),
            ("--name=b --join=a --discovery-srv=x", "cannot be combined"),
            (
                "--name=b --join=a --initial-cluster=b=http://b:1",
                "cannot be combined",
            ),
        ] {
            let error = Config::check(&typed(line)).expect_err(line).text;
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn a_new_member_must_be_listed_in_the_initial_cluster() {
        let resolve = |host: &str| (host == "member").then(|| "127.0.0.1".to_string());
        let check = |line: &str| {
            let members = config(line).bootstrap_members(&resolve);
            members.map_err(|reason| reason.text).map(|members| {
                let pairs = members
                    .iter()
                    .map(|(name, urls)| format!("{name}={}", urls[0]));
                pairs.collect::<Vec<_>>().join(",")
            })
        };
        let base = "--initial-advertise-peer-urls http://127.0.0.1:2";
        let cases = [
            (
                "--name a --initial-cluster a=http://127.0.0.1:2",
                Ok("a=http://127.0.0.1:2"),
            ),
            (
                "--name a --initial-cluster a=http://member:2",
                Ok("a=http://member:2"),
            ),
            (
                "--name a --initial-cluster b=http://127.0.0.1:3,a=http://127.0.0.1:2",
                Ok("a=http://127.0.0.1:2,b=http://127.0.0.1:3"),
            ),
            (
                "--name b --initial-cluster a=http://127.0.0.1:2",
                Err("couldn't find local name \"b\" in the initial cluster configuration"),
            ),
            (
                "--name a --initial-cluster a=http://127.0.0.1:3",
                Err(
                    "--initial-cluster has a=http://127.0.0.1:3 but missing from --initial-advertise-peer-urls=http://127.0.0.1:2 (resolved urls: \"http://127.0.0.1:2\" != \"http://127.0.0.1:3\")",
                ),
            ),
            (
                "--name a --initial-cluster a=http://127.0.0.1:2,b=http://127.0.0.1:2",
                Err("initial cluster a=http://127.0.0.1:2,b=http://127.0.0.1:2 has duplicate url"),
            ),
        ];
        for (line, want) in cases {
            assert_eq!(
                check(&format!("{base} {line}")),
                want.map(str::to_string).map_err(str::to_string),
                "{line}"
            );
        }
    }
}
