//! Completion candidates from the cluster: keys by path segment, leases, members, users and roles.

use std::time::Duration;

use kv_api::etcdserverpb::{
    AuthRoleListRequest, AuthUserListRequest, MemberListRequest, StatusRequest,
};
use kv_client::{Client, Config};
use kv_cmdline::complete::keys::{MAX_CANDIDATES, keys};
use kv_cmdline::complete::{Candidate, Cursor};
use kv_cmdline::{Voice, driver};
use kv_context::Globals;
use kv_text::go;

/// How long a TAB press waits for the cluster. The candidates received until then are shown.
const TIMEOUT: Duration = Duration::from_millis(80);

/// The completion timeout if a login is needed. It is longer, because password hashing is deliberately slow.
const TIMEOUT_WITH_LOGIN: Duration = Duration::from_millis(400);

/// The word to complete.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    pub(crate) voice: Voice,
    /// The word's placeholder in the usage line, such as `key`, or the flag that takes the word as its value.
    pub(crate) what: &'a str,
    /// The part of the word that the user has typed.
    pub(crate) typed: &'a str,
}

/// Returns the candidates for the placeholder `what`, from the cluster that the command line refers to.
pub fn live(voice: Voice, what: &str, cursor: &Cursor<'_>) -> Vec<Candidate> {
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

    let query = Query {
        voice,
        what,
        typed: &cursor.typed,
    };
    ask(query, config, timeout)
}

/// Returns the candidates for `query`, from the cluster of `config`.
pub(crate) fn ask(query: Query<'_>, config: Config, timeout: Duration) -> Vec<Candidate> {
    let mut found = Vec::new();
    let asking = async {
        let client = Client::connect(config).await?;
        fetch(query, &client, &mut found).await
    };
    // Ignore errors and timeouts: completion must not print messages while the user types.
    let _ = driver::block_on(async { Ok(tokio::time::timeout(timeout, asking).await) });

    // A key such as `--endpoints=…` would act as a flag, and a line break in a name would add a candidate.
    found.retain(|candidate| !candidate.word.starts_with('-'));
    for candidate in &mut found {
        candidate
            .about
            .retain(|letter| letter.is_alphanumeric() || " ._-".contains(letter));
    }
    found
}

async fn fetch(
    query: Query<'_>,
    client: &Client,
    found: &mut Vec<Candidate>,
) -> kv_client::Result<()> {
    let Query { voice, what, typed } = query;
    let members = MemberListRequest::default();
    match what.to_lowercase().as_str() {
        "key" | "key or prefix" | "prefix" | "range_end" | "end" | "endkey" | "lockname"
        | "election-name" | "--prefix" => keys(typed, client, found).await?,
        "leaseid" | "--lease" => {
            let leases = client.lease().list().await?.leases;
            for lease in leases.iter().take(MAX_CANDIDATES) {
                found.push(Candidate::new(go::lease_id(lease.id), ""));
            }
        }
        "memberid" | "transferee-member-id" => {
            for member in client.cluster().list(members).await?.members {
                found.push(Candidate::new(format!("{:x}", member.id), &member.name));
                // Offer member names only after a letter is typed. Otherwise each member would be listed twice, by ID
                // and by name.
                if voice == Voice::Own && !typed.is_empty() {
                    found.push(Candidate::new(member.name, ""));
                }
            }
        }
        "--endpoints" => {
            for member in client.cluster().list(members).await?.members {
                let urls = member.client_urls.iter();
                found.extend(urls.map(|url| Candidate::new(url, &member.name)));
            }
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
