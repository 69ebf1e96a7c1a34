//! Completion candidates from the cluster: keys by path segment, leases, members, users and roles.

use std::time::Duration;

use crate::cli::complete::Candidate;
use crate::cli::complete::Cursor;
use crate::cli::voice::Voice;
use crate::client;
use crate::client::Client;
use crate::client::Config;
use crate::client::prefix_end;
use crate::etcdctl::flags::Globals;
use crate::proto::etcdserverpb::AuthRoleListRequest;
use crate::proto::etcdserverpb::AuthUserListRequest;
use crate::proto::etcdserverpb::Member;
use crate::proto::etcdserverpb::MemberListRequest;
use crate::proto::etcdserverpb::RangeRequest;
use crate::proto::etcdserverpb::StatusRequest;
use crate::text::go;

/// How long a TAB press waits for the cluster. The candidates received until then are shown.
const TIMEOUT: Duration = Duration::from_millis(80);

/// The completion timeout if a login is needed. It is longer, because password hashing is deliberately slow.
const TIMEOUT_WITH_LOGIN: Duration = Duration::from_millis(400);

/// Keys and leases are fetched until there are this many candidates.
const MAX_CANDIDATES: usize = 100;

/// Returns the candidates for the placeholder `what`, from the cluster that the command line refers to.
pub fn live(what: &str, cursor: &Cursor<'_>) -> Vec<Candidate> {
    let env = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let Ok(globals) = Globals::read(&cursor.flags, &env.collect(), false, Voice::Own) else {
        return Vec::new();
    };
    let config = globals.config(&cursor.flags);
    let (Ok(config), false) = (config, globals.needs_password()) else {
        return Vec::new();
    };
    // `ETCDCTL_COMMAND_TIMEOUT` overrides the default timeouts for completion.
    let timeout = match std::env::var_os("ETCDCTL_COMMAND_TIMEOUT") {
        Some(_) => globals.command_timeout,
        None if config.user.is_some() => TIMEOUT_WITH_LOGIN,
        None => TIMEOUT,
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    let Ok(runtime) = runtime else {
        return Vec::new();
    };
    let found = runtime.block_on(ask(what, &cursor.typed, config, timeout));
    runtime.shutdown_background();
    found
}

/// Returns the candidates for the placeholder `what`, from the cluster of `config`.
pub async fn ask(what: &str, typed: &str, config: Config, timeout: Duration) -> Vec<Candidate> {
    let mut found = Vec::new();
    let asking = async {
        let client = Client::connect(config).await?;
        fetch(&what.to_lowercase(), typed, &client, &mut found).await
    };
    // Ignore errors and timeouts: completion must not print messages while the user types.
    let _ = tokio::time::timeout(timeout, asking).await;
    found
}

async fn fetch(
    what: &str,
    typed: &str,
    client: &Client,
    found: &mut Vec<Candidate>,
) -> client::Result<()> {
    match what {
        "key" | "key or prefix" | "prefix" | "range_end" | "end" | "endkey" | "lockname"
        | "election-name" | "--prefix" => keys(typed, client, found).await?,
        "leaseid" | "--lease" => {
            let leases = client.lease().list().await?.leases;
            found.extend(
                leases
                    .iter()
                    .take(MAX_CANDIDATES)
                    .map(|lease| Candidate::new(go::lease_id(lease.id), "")),
            );
        }
        "memberid" | "transferee-member-id" => {
            let members = members(client).await?;
            found.extend(
                members
                    .iter()
                    .map(|member| Candidate::new(format!("{:x}", member.id), &member.name)),
            );
            // Offer member names only after a letter is typed. Otherwise each member would be listed twice, by ID and
            // by name.
            if Voice::current() == Voice::Own && !typed.is_empty() {
                found.extend(members.iter().map(|it| Candidate::new(&it.name, "")));
            }
        }
        "--endpoints" => {
            let members = members(client).await?;
            let urls = members
                .iter()
                .flat_map(|member| member.client_ur_ls.iter().map(|url| (url, &member.name)));
            found.extend(urls.map(|(url, name)| Candidate::new(url, name)));
        }
        "user name" | "--user" => {
            let users = client.auth().user_list(AuthUserListRequest {}).await?;
            found.extend(users.users.iter().map(|name| Candidate::new(name, "")));
        }
        "role name" => {
            let roles = client.auth().role_list(AuthRoleListRequest {}).await?;
            found.extend(roles.roles.iter().map(|name| Candidate::new(name, "")));
        }
        "revision" | "--rev" => {
            let status = client.maintenance().status(StatusRequest {}).await?;
            let revision = status.header.unwrap_or_default().revision;
            found.push(Candidate::new(revision.to_string(), "latest revision"));
        }
        _ => {}
    }
    Ok(())
}

async fn members(client: &Client) -> client::Result<Vec<Member>> {
    let request = MemberListRequest {
        linearizable: false,
    };
    Ok(client.cluster().list(request).await?.members)
}

/// Finds the keys that start with `prefix`, each truncated after its next slash.
///
/// Each page starts after the previous segment, so a segment with a million keys costs one request.
pub async fn keys(prefix: &str, client: &Client, found: &mut Vec<Candidate>) -> client::Result<()> {
    let (mut key, range_end) = match prefix.is_empty() {
        true => (vec![0], vec![0]),
        false => (prefix.as_bytes().to_vec(), prefix_end(prefix.as_bytes())),
    };
    loop {
        let request = RangeRequest {
            key,
            range_end: range_end.clone(),
            limit: MAX_CANDIDATES as i64,
            keys_only: true,
            serializable: true,
            ..Default::default()
        };
        let page = client.kv().range(request).await?;
        let mut last = Vec::new();
        for kv in &page.kvs {
            last = segment(&kv.key, prefix.len()).to_vec();
            // Skip keys that are not UTF-8: they cannot be typed.
            let word = String::from_utf8(last.clone()).unwrap_or_default();
            if !word.is_empty() && found.last().is_none_or(|before| before.word != word) {
                found.push(Candidate::new(word, ""));
            }
        }
        if !page.more || found.len() >= MAX_CANDIDATES {
            return Ok(());
        }
        key = match last.ends_with(b"/") {
            true => prefix_end(&last),
            false => [&last[..], &[0]].concat(),
        };
    }
}

/// Truncates a key after the first slash that follows its first `typed` bytes. A leading slash does not count.
pub fn segment(key: &[u8], typed: usize) -> &[u8] {
    up_to(key, typed, |byte| byte == b'/')
}

/// Like [`segment`], but also stops at a colon. Used to group keys by prefix, where both separators are common.
pub fn group(key: &[u8], counted: usize) -> &[u8] {
    up_to(key, counted, |byte| matches!(byte, b'/' | b':'))
}

fn up_to(key: &[u8], typed: usize, is_end: impl Fn(u8) -> bool) -> &[u8] {
    let from = typed.max(1).min(key.len());
    let end = key[from..].iter().position(|byte| is_end(*byte));
    end.map_or(key, |end| &key[..=from + end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_shown_up_to_the_next_slash() {
        let cases = [
            ("/registry/pods/a", 0, "/registry/"),
            ("/registry/pods/a", 1, "/registry/"),
            ("/registry/pods/a", 10, "/registry/pods/"),
            ("/registry/pods/a", 9, "/registry/"),
            ("/registry/pods/a", 15, "/registry/pods/a"),
            ("a/b", 0, "a/"),
            ("a", 1, "a"),
        ];
        for (key, typed, wanted) in cases {
            assert_eq!(segment(key.as_bytes(), typed), wanted.as_bytes(), "{key}");
        }
    }
}
