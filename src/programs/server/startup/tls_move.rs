//! Names the right step for a member that starts out of order during the move to TLS.
//!
//! A member without TLS flags can neither accept nor open a connection with TLS. If the members switched one at a time,
//! the second restart would end the quorum. So each member first listens with and without TLS, then `member update`
//! changes the peer URLs, and only then do the members close their plain ports.

use kv_net::Url;

use crate::config::{Config, is_secure_twin};

const GUIDE: &str = "docs/guides/move-to-tls.md";

/// How the flags of a member fit the scheme of the peer URLs at which its cluster knows it.
pub(super) enum Step {
    /// The flags give the same scheme, or another address.
    None,
    /// The member listens with and without TLS, so either scheme reaches it.
    Both,
    /// The others cannot reach the member. Has the advice.
    Missed(String),
}

pub(super) fn step(config: &Config, id: u64, known: &[String]) -> Step {
    let known = Vec::from_iter(known.iter().flat_map(|url| Url::parse(url)));
    let advertised = &config.advertise_peer;
    let gains_tls = has_twins(advertised, &known);
    if !gains_tls && !has_twins(&known, advertised) {
        return Step::None;
    }

    let listens = |is_secure| {
        config
            .listen_peer
            .iter()
            .any(|url| url.is_secure() == is_secure)
    };
    if !listens(gains_tls) {
        // Another program may add or remove TLS in front of this member.
        return Step::None;
    }
    if listens(!gains_tls) {
        return Step::Both;
    }

    let known = join(known.iter().map(Url::to_string));
    let new = join(advertised.iter().map(Url::to_string));
    let update = format!("kv member update {id:x} --peer-urls={new}");
    Step::Missed(if gains_tls {
        format!(
            "the cluster knows this member at {known}, but it accepts only TLS. To move to TLS, follow {GUIDE}. First \
             restart each member with its TLS flags and both schemes, this one with:  --listen-peer-urls={} \
             --listen-client-urls={}  Only when all members run like that, update each. For this one, \
             add the flags that reach the cluster to:  {update}",
            with_both_schemes(&config.listen_peer),
            with_both_schemes(&config.listen_client),
        )
    } else {
        format!(
            "the cluster knows this member at {known}, but it does not use TLS. If the other members do, restore its TLS \
             flags. Otherwise `member update` came before step 1 of {GUIDE}. Take it back for each member. For this \
             one, add the flags that reach the cluster to:  {update}"
        )
    })
}

/// Returns true if a URL of `plain` is in `secure` with TLS, and the lists have no URL in common.
fn has_twins(secure: &[Url], plain: &[Url]) -> bool {
    let has_twin = |url: &Url| secure.iter().any(|other| is_secure_twin(other, url));
    plain.iter().any(has_twin) && !plain.iter().any(|url| secure.contains(url))
}

fn with_both_schemes(urls: &[Url]) -> String {
    join(urls.iter().map(|url| {
        let address = url.address();
        if url.is_secure() && !url.is_unix() {
            format!("http://{address},{url}")
        } else {
            url.to_string()
        }
    }))
}

fn join(urls: impl Iterator<Item = String>) -> String {
    Vec::from_iter(urls).join(",")
}
