//! Rules about connecting to members: addresses, certificates, authentication and clocks.

use std::collections::BTreeMap;

use kv_api::etcdserverpb::Member;
use kv_client::Cause;
use kv_cmdline::advice;
use kv_interfaces::RECOVER_LOSS;
use kv_net::Url;
use kv_net::tls;
use kv_text::quote_for_shell;

use super::finding::{Finding, Level, each, finding};
use crate::cluster::{Cluster, MemberProbe, Silence, without_scheme};
use crate::text::list;

/// The fix if a member did not get the user's password or token.
pub(crate) const NAME_ALL_MEMBERS: &str = "Run kv doctor or kv console with all members in --endpoints. If the first one has TLS, all need TLS.";

/// Returns the endpoints that did not answer, unless their member answered at another endpoint.
fn silent(cluster: &Cluster) -> impl Iterator<Item = &MemberProbe> {
    let silent = cluster.nodes.iter().filter(|node| node.is_silent());
    silent.filter(|node| !node.is_hidden && !is_other_address(cluster, node))
}

/// Formats the errors of `nodes`: one line per distinct error, with the endpoints that it applies to.
fn reasons(cluster: &Cluster, nodes: &[&MemberProbe]) -> String {
    let mut reasons: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for node in nodes {
        let label = match cluster.owner(node) {
            Some(owner) if owner.name != node.endpoint => {
                format!("{} ({})", cluster.name(owner.id), node.endpoint)
            }
            _ => node.endpoint.clone(),
        };
        reasons.entry(&node.problem).or_default().push(label);
    }

    let lines = reasons.iter();
    let lines = lines.map(|(problem, labels)| format!("{}: {problem}", list(labels)));
    Vec::from_iter(lines).join("\n")
}

pub(crate) fn tls(cluster: &Cluster) -> Vec<Finding> {
    let mut causes: Vec<(tls::Cause, Vec<&MemberProbe>)> = Vec::new();
    for node in silent(cluster) {
        let Some(Cause::Tls(cause)) = node.cause else {
            continue;
        };
        match causes.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, nodes)) => nodes.push(node),
            None => causes.push((cause, vec![node])),
        }
    }

    let report = |(cause, nodes): (tls::Cause, Vec<&MemberProbe>)| {
        let mut evidence = reasons(cluster, &nodes);
        let own = cluster.own_certificate.as_ref();
        if let Some(own) = own.filter(|_| cause.is_remote()) {
            evidence.push_str(&format!("\n{own}"));
        }
        let (problem, fix) = advice::for_tls(cause);
        finding(Level::Broken, problem, evidence, fix)
    };
    causes.into_iter().map(report).collect()
}

pub(crate) fn unreachable(cluster: &Cluster) -> Vec<Finding> {
    let silent = silent(cluster).filter(|node| !node.refuses());
    let silent = silent.filter(|node| !node.has_tls_error() && !is_no_member(cluster, node));
    let mut by_cause: BTreeMap<Option<Silence>, Vec<&MemberProbe>> = BTreeMap::new();
    for node in silent {
        by_cause.entry(node.silence).or_default().push(node);
    }

    let report = |nodes: Vec<&MemberProbe>| {
        let mut fix = fix_of_silence(nodes[0]);
        if !cluster.members.is_empty() && nodes.iter().any(|node| cluster.owner(node).is_none()) {
            fix += "\nIf a member was removed, do not start it, but delete its address from --endpoints.";
        }

        let problem = match &Vec::from_iter(nodes.iter().map(|node| cluster.name_of(node)))[..] {
            names if nodes[0].is_unseen() => format!("{} cannot be seen from here", list(names)),
            [name] => format!("{name} does not answer"),
            names if names.len() == cluster.nodes.len() => "No member answers".into(),
            names => format!("{} do not answer", list(names)),
        };
        Finding {
            guess: guess_about_silence(cluster, nodes[0]),
            ..finding(Level::Broken, problem, reasons(cluster, &nodes), fix)
        }
    };
    by_cause.into_values().map(report).collect()
}

/// Returns true for a dead endpoint that cannot be another address of a member, because all members run.
pub(super) fn is_no_member(cluster: &Cluster, node: &MemberProbe) -> bool {
    let mut members = cluster.members.iter();
    let all_run = !cluster.members.is_empty() && members.all(|member| cluster.may_run(member));
    all_run && !node.is_unseen() && cluster.owner(node).is_none()
}

pub(crate) fn not_a_member(cluster: &Cluster) -> Vec<Finding> {
    let urls = cluster
        .members
        .iter()
        .filter_map(|member| member.client_urls.first());
    let urls = Vec::from_iter(urls.cloned()).join(",");
    let report = |node: &MemberProbe| {
        finding(
            Level::Broken,
            format!(
                "{} does not answer, and no member has this address",
                node.endpoint
            ),
            format!(
                "{}; all {} members answer elsewhere",
                node.problem,
                cluster.members.len()
            ),
            "Whether a member was removed there cannot be seen from here, so read its log, and delete nothing. If this \
             cluster was recovered without it, it may have the only copy of some writes.",
        ).with_guess(format!(
                "Its member was removed, or the address is wrong. Give the clients the current members:  --endpoints={}",
                quote_for_shell(&urls)
            ))
    };
    let nodes = silent(cluster).filter(|node| is_no_member(cluster, node));
    nodes.map(report).collect()
}

fn fix_of_silence(node: &MemberProbe) -> String {
    const LOG: &str =
        "Find the last error of its log here:  docs/guides/members.md#if-a-member-does-not-start";
    match node.silence {
        Some(Silence::Refused) => {
            "Start the server there. If it runs, check its --listen-client-urls.".into()
        }
        Some(Silence::Handshake) => {
            "Check the scheme and the port in --endpoints, and --cacert, --cert and --key.".into()
        }
        Some(Silence::Healthy) => {
            "A login may take too long. To wait longer for it:  kv doctor --dial-timeout=10s".into()
        }
        None if node.is_unseen() => "The member does not know the token. Log in again.".into(),
        Some(Silence::NoData) => format!(
            "If its disk is not mounted, mount it. Otherwise wait: it gets the data from the other members.\n{LOG}"
        ),
        Some(Silence::OtherCluster) => {
            "Check its address and its --data-dir. Which side has the right data cannot be seen \
            from here. It may have the only copy of some writes, so delete nothing.\n\
            To choose one side:  docs/guides/members.md#if-a-member-does-not-start"
                .into()
        }
        Some(Silence::NotServing | Silence::OtherProgram) => format!(
            "Its cause cannot be seen from here. It may still be starting, or the connection from here may fail.\n{LOG}"
        ),
        None => format!("Check that its machine runs.\n{LOG}"),
    }
}

fn guess_about_silence(cluster: &Cluster, node: &MemberProbe) -> Option<String> {
    match node.silence {
        Some(Silence::NotServing) if cluster.leader().is_none() => Some(format!(
            "The other members must be able to dial its peer URL. If its log has \"no quorum\", and the others are lost \
             for good, that line has its revision and the command that recovers the cluster. {RECOVER_LOSS}."
        )),
        None if !node.is_unseen() => Some(format!(
            "Check the network:  nc -vz {}",
            without_scheme(&node.endpoint).replacen(':', " ", 1)
        )),
        _ => None,
    }
}

/// Reports the members that answer only at `/health`, unless another rule reports the reason there.
pub(crate) fn unhealthy(cluster: &Cluster) -> Vec<Finding> {
    let report = |node: &MemberProbe| {
        finding(
            Level::Broken,
            format!(
                "{} runs, but a login or a status request fails there",
                cluster.name_of(node)
            ),
            &node.problem,
            "Fix the other problems in this list first. If there are none, read its log.",
        )
    };
    let nodes = cluster.unhealthy().filter(|node| {
        let is_explained = node.stall().or(node.blocked()).is_some() || node.lacks_leader();
        !is_explained && !node.refuses()
    });
    nodes.map(report).collect()
}

/// Finds members whose metrics are missing, for example because they have just restarted. Most rules then miss them.
pub(crate) fn unmeasured(cluster: &Cluster) -> Vec<Finding> {
    let has_metrics = cluster.running().any(|node| !node.lacks_metrics);
    each(cluster, |node, name| {
        (node.lacks_metrics && has_metrics).then(|| {
            finding(
                Level::Risk,
                format!("The state of {name} cannot be seen from here"),
                "it has answered at first, but a request for its metrics has failed",
                "Check again. If this stays, read its log.",
            )
        })
    })
}

pub(crate) fn unknown_caller(cluster: &Cluster) -> Vec<Finding> {
    let refusing = cluster.nodes.iter().filter(|node| {
        let is_repeated = cluster
            .owner(node)
            .is_some_and(|owner| cluster.has_status(owner));
        node.refuses() && !node.is_hidden && !is_repeated
    });
    let refusing = Vec::from_iter(refusing);
    if refusing.is_empty() {
        return Vec::new();
    }
    vec![finding(
        Level::Broken,
        "The cluster requires a user with the role root",
        reasons(cluster, &refusing),
        "Log in:  --user=root, or ETCDCTL_USER=root:PASSWORD",
    )]
}

pub(crate) fn hidden_members(cluster: &Cluster) -> Vec<Finding> {
    let hidden = Vec::from_iter(cluster.hidden());
    if hidden.is_empty() {
        return Vec::new();
    }
    vec![finding(
        Level::Note,
        "Some members were not checked, because your credentials cannot be sent to them safely",
        reasons(cluster, &hidden),
        NAME_ALL_MEMBERS,
    )]
}

/// Checks the peer certificates. They are fetched only if a member is unreachable or has no leader.
pub(crate) fn peer_certificates(cluster: &Cluster) -> Vec<Finding> {
    let certificates = cluster.peer_certificates.iter();
    let invalid = certificates
        .clone()
        .filter(|(_, certificate)| !certificate.is_valid_now());
    let invalid = invalid.map(|(id, certificate)| {
        finding(
            Level::Broken,
            format!(
                "The peer certificate of {} has expired or is not yet valid",
                cluster.name(*id)
            ),
            certificate.to_string(),
            "Replace the file in its --peer-cert-file; no restart is needed.",
        )
    });
    let mut findings: Vec<Finding> = invalid.collect();

    let mut issuers: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (id, certificate) in certificates.clone() {
        let members = issuers.entry(&certificate.issuer).or_default();
        members.push(cluster.name(*id));
    }

    // Report different issuers, unless all certificates are self-signed, as with --peer-auto-tls.
    let all_self_signed = certificates
        .clone()
        .all(|(_, certificate)| certificate.is_self_signed);
    if issuers.len() > 1 && !all_self_signed {
        let lines = issuers.iter();
        let lines = lines.map(|(issuer, members)| format!("{}: issued by {issuer}", list(members)));
        let fix = if cluster
            .running()
            .any(|node| !key_generations(node).is_empty())
        {
            "Copy the current key file to the --cluster-key-file of every member; no restart is needed."
        } else {
            "Issue all of them from one CA, or put both CAs into the --peer-trusted-ca-file of every member."
        };
        findings.push(finding(
            Level::Broken,
            "The peer certificates come from different CAs, and a member is cut off",
            Vec::from_iter(lines).join("\n"),
            fix,
        ));
    }
    findings
}

pub(crate) fn unsupported_certificate(cluster: &Cluster) -> Vec<Finding> {
    let report = |(what, reason): &(String, String)| {
        let (level, problem) = if cluster.runs_kv() {
            (Level::Broken, format!("The members reject {what}"))
        } else {
            (
                Level::Risk,
                format!("After a move from etcd, kv would reject {what}"),
            )
        };
        finding(
            level,
            problem,
            reason,
            "Replace the file:  docs/guides/certificates.md",
        )
    };
    cluster
        .unsupported_certificates
        .iter()
        .map(report)
        .collect()
}

/// Returns true if the member that advertises this failed endpoint answered at another one.
fn is_other_address(cluster: &Cluster, node: &MemberProbe) -> bool {
    let owner = cluster.owner(node);
    owner.is_some_and(|owner| cluster.answers(owner))
}

pub(crate) fn wrong_address(cluster: &Cluster) -> Vec<Finding> {
    let silent = cluster.nodes.iter().filter(|node| node.is_silent());
    let silent = silent.filter(|node| node.advertised && !node.is_hidden);
    let silent = silent.filter(|node| is_other_address(cluster, node));
    let report = |node: &MemberProbe| {
        finding(
            Level::Risk,
            format!(
                "Clients are sent to {}, but nothing answers there",
                node.endpoint
            ),
            &node.problem,
            "Start the member with a correct --advertise-client-urls.",
        )
    };
    silent.map(report).collect()
}

/// Returns the peer URLs of a member's flags, if the member list has none that it serves. Only kv reports that.
pub(super) fn served_peer_urls(node: &MemberProbe) -> Option<String> {
    node.label("kv_peer_url_mismatch", "urls")
}

pub(crate) fn wrong_peer_url(cluster: &Cluster) -> Vec<Finding> {
    let links = cluster.links();
    each(cluster, |node, name| {
        let served = served_peer_urls(node)?;
        let member = cluster.member_of(node)?;
        let is_cut_off = links
            .iter()
            .any(|link| link.to == member.id && link.is_broken());
        let (level, consequence) = if is_cut_off || node.lacks_leader() {
            (Level::Broken, "it is cut off")
        } else {
            (Level::Risk, "it is cut off when a connection ends")
        };

        let listed = match &member.peer_urls[..] {
            [] => "another".into(),
            urls => urls.join(","),
        };
        let correction = if cluster.running().all(MemberProbe::lacks_leader) {
            "Correcting the list needs a quorum, so let it listen at the listed URL for now, with --listen-peer-urls. \
             If that is impossible:  docs/guides/members.md#recover-from-a-lost-quorum".into()
        } else {
            let urls = quote_for_shell(&served);
            format!(
                "Otherwise correct the list:\nkv member update {:x} --peer-urls={urls}",
                member.id
            )
        };
        Some(finding(
            level,
            format!("The others cannot dial {name} at its peer URL, so {consequence}"),
            format!("the member list has {listed}, but its flags give {served}"),
            format!(
                "If it is moving to that address or to TLS, restart it with the new flags. {correction}"
            ),
        ))
    })
}

/// Returns true for a loopback or unspecified address, which does not work from other machines.
fn is_local(url: &str) -> bool {
    let hosts = ["localhost", "127.0.0.1", "::1", "0.0.0.0"];
    Url::parse(url).is_ok_and(|url| hosts.contains(&url.host()))
}

pub(crate) fn local_address(cluster: &Cluster) -> Vec<Finding> {
    let (local, other): (Vec<&Member>, Vec<&Member>) = cluster
        .members
        .iter()
        .filter(|member| !member.client_urls.is_empty() && !member.peer_urls.is_empty())
        .partition(|member| member.client_urls.iter().all(|url| is_local(url)));
    if other.is_empty() {
        return Vec::new();
    }

    let report = |member: &&Member| {
        finding(
            Level::Risk,
            format!(
                "{} tells clients an address that only works on its own machine",
                cluster.name(member.id)
            ),
            member.client_urls.join(", "),
            format!(
                "Start it with --advertise-client-urls={}://HOST:2379",
                if is_plain(&member.client_urls[0]) {
                    "http"
                } else {
                    "https"
                }
            ),
        )
    };
    local.iter().map(report).collect()
}

/// Returns true for an address without TLS.
fn is_plain(url: &str) -> bool {
    !url.starts_with("https:") && !url.starts_with("unix")
}

/// Returns the non-local client URLs without TLS.
fn plain_urls(cluster: &Cluster) -> Vec<&str> {
    let urls = cluster
        .members
        .iter()
        .flat_map(|member| &member.client_urls);
    urls.filter(|url| is_plain(url) && !is_local(url))
        .map(|url| &url[..])
        .collect()
}

pub(crate) fn plain_passwords(cluster: &Cluster) -> Vec<Finding> {
    let plain = plain_urls(cluster);
    if cluster.auth_enabled != Some(true) || plain.is_empty() {
        return Vec::new();
    }
    vec![finding(
        Level::Risk,
        "Passwords and tokens are sent over the network without encryption",
        format!("authentication is enabled, and {} has no TLS", list(&plain)),
        "Give the members a cluster key or certificates, in this order:  docs/guides/move-to-tls.md",
    )]
}

pub(crate) fn unguarded(cluster: &Cluster) -> Vec<Finding> {
    let open = plain_urls(cluster);
    let Some(url) = open.first().filter(|_| cluster.auth_enabled == Some(false)) else {
        return Vec::new();
    };
    vec![finding(
        Level::Risk,
        "Anyone who can connect to the members can read and change all data",
        format!("{url} has neither authentication nor TLS"),
        "Require client certificates (--client-cert-auth), or create users and run:  kv auth enable",
    )]
}

pub(crate) fn open_peer_port(cluster: &Cluster) -> Vec<Finding> {
    let is_open = |node: &&MemberProbe| {
        let ports =
            BTreeMap::from_iter(node.metrics.by_label("kv_tls_requires_certificate", "port"));
        let guards_clients =
            cluster.auth_enabled == Some(true) || ports.get("client") == Some(&1.0);
        guards_clients && ports.get("peer") == Some(&0.0)
    };

    let names = Vec::from_iter(
        cluster
            .running()
            .filter(is_open)
            .map(|node| cluster.name_of(node)),
    );
    if names.is_empty() {
        return Vec::new();
    }

    vec![finding(
        Level::Risk,
        "Clients need credentials, but any process that reaches the peer port can act as root",
        format!("the peer port of {} requires no certificate", list(&names)),
        "Use https:// peer URLs with --peer-trusted-ca-file, or --cluster-key-file:  docs/guides/move-to-tls.md",
    )]
}

pub(crate) fn certificate(cluster: &Cluster) -> Vec<Finding> {
    const CERTIFICATE_DAYS: f64 = 30.0;
    each(cluster, |node, name| {
        let (file, days) = node.certificate_days()?;
        let (level, what) = match days {
            ..0.0 => (Level::Broken, "has expired".to_string()),
            ..1.0 => (Level::Risk, "expires today".to_string()),
            _ => (Level::Risk, format!("expires in {days:.0} days")),
        };

        (days < CERTIFICATE_DAYS).then(|| {
            finding(
                level,
                format!("A certificate of {name} {what}"),
                file,
                "Replace the file; no restart is needed.",
            )
        })
    })
}

pub(crate) fn client_certificate(cluster: &Cluster) -> Vec<Finding> {
    let days = |node: &MemberProbe| {
        node.metrics
            .by_label("kv_tls_client_certificate_days_left", "name")
    };
    let clients = BTreeMap::from_iter(cluster.running().flat_map(days));
    let lines = Vec::from_iter(
        clients
            .iter()
            .map(|(name, days)| format!("{name}: {days:.1} days left")),
    );

    let fix = "Issue a new one. A member forgets the old one when the client connects to it with the new one.";
    let found = finding(
        Level::Risk,
        "The certificate of a client expires soon",
        lines.join("\n"),
        fix,
    );
    Vec::from_iter((!lines.is_empty()).then_some(found))
}

/// Returns the generations of the cluster key that a member trusts.
fn key_generations(node: &MemberProbe) -> Vec<u64> {
    let label = node.label("kv_cluster_key", "generations");
    Vec::from_iter(label.unwrap_or_default().split(',').flat_map(str::parse))
}

/// Finds members that lack the newest cluster key. Their open connections still work.
pub(crate) fn stale_key(cluster: &Cluster) -> Vec<Finding> {
    let newest = cluster.running().flat_map(key_generations).max();
    each(cluster, |node, name| {
        let (own, newest) = (key_generations(node).into_iter().max()?, newest?);
        (own < newest).then(|| {
            finding(
                Level::Risk,
                format!("{name} lacks the new cluster key, and is cut off once that signs and a connection ends"),
                format!("its newest key has the generation {own}, and that of another member {newest}"),
                "Copy the current key file to it. Until then, restart no member, and do not continue the rotation.",
            )
        })
    })
}

pub(crate) fn key_rotation(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        let generations = node.label("kv_cluster_key", "generations")?;
        generations.contains(',').then(|| finding(
            Level::Risk,
            format!("The rotation of the cluster key is not finished on {name}, so the old key is still valid"),
            format!("it trusts the generations {generations}"),
            "After each step of the rotation, copy the key file to all members.",
        ))
    })
}

/// Finds members with a cluster key that still listen without TLS. They advertise only https, so they look closed.
pub(crate) fn unfinished_tls(cluster: &Cluster) -> Vec<Finding> {
    each(cluster, |node, name| {
        node.label("kv_cluster_key", "generations")?;
        let ports = Vec::from_iter(node.metrics.by_label("kv_tls_requires_certificate", "port"));
        let is_open = !ports.is_empty() && ports.iter().all(|(_, required)| *required == 0.0);
        is_open.then(|| {
            finding(
                Level::Risk,
                format!("The move to TLS is not finished on {name}"),
                "it has a cluster key, but both ports accept connections without a certificate",
                "Do the remaining steps:  docs/guides/move-to-tls.md",
            )
        })
    })
}

pub(crate) fn shared_ca(cluster: &Cluster) -> Vec<Finding> {
    let sharing = cluster
        .running()
        .filter(|node| node.metrics.get("kv_tls_shared_ca") == Some(1.0));
    let names = Vec::from_iter(sharing.map(|node| cluster.name_of(node)));
    Vec::from_iter((!names.is_empty()).then(|| finding(
        Level::Risk,
        "The peer port accepts the certificates of clients",
        format!("one CA signs for both ports of {}", list(&names)),
        "Give the members a CA of their own in --peer-trusted-ca-file, or name them in --peer-cert-allowed-cn.",
    )))
}

pub(crate) fn clock(cluster: &Cluster) -> Vec<Finding> {
    const CLOCK_SECONDS: i64 = 3;
    each(cluster, |node, name| {
        let ahead = node.clock.filter(|ahead| ahead.abs() >= CLOCK_SECONDS)?;
        let way = if ahead > 0 { "ahead of" } else { "behind" };
        Some(finding(
            Level::Risk,
            format!("The clocks of {name} and of this machine differ"),
            format!("{name} is {} s {way} this machine", ahead.abs()),
            "Certificates and tokens need correct clocks. Check both machines:  timedatectl",
        ))
    })
}

/// Reports only what a client of the proxy can see: whether a read works, and the alarms.
pub(crate) fn proxy(cluster: &Cluster) -> Vec<Finding> {
    let report = |node: &MemberProbe| {
        let (level, evidence) = match (&node.status, &node.read, cluster.alarms.first()) {
            (None, ..) if node.refuses() => (Level::Note, node.problem.clone()),
            (None, ..) => (
                Level::Broken,
                format!("a call through it fails: {}", node.problem),
            ),
            (_, Some(Err(error)), _) => {
                (Level::Broken, format!("a read through it fails: {error}"))
            }
            (.., Some(alarm)) => (
                Level::Broken,
                format!("the cluster has the alarm {}", alarm.alarm().as_str_name()),
            ),
            _ => (Level::Note, "at least one member answers through it".into()),
        };
        finding(
            level,
            format!("{} is a proxy, not a member", node.endpoint),
            evidence,
            "Pass the members' own addresses in --endpoints. The proxy's log shows which of them it reaches.",
        )
    };
    cluster.proxies.iter().map(report).collect()
}
