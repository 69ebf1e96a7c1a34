//! `member`: lists and changes the members of the cluster.

use std::ffi::{OsStr, OsString};

use clap::{Args, Subcommand};
use kv_api::etcdserverpb::{
    Member as MemberRecord, MemberAddRequest, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, ResponseHeader,
};
use kv_client::lists_proxies;
use kv_cmdline::{Failure, Format, Grid, Voice};
use kv_context::Context;
use kv_net::Url;
use kv_output::{JsonStyle, Page, Render};
use kv_text::go;
use prost::Message;
use serde_json::Value;

use crate::arguments::text;
use crate::commands::get::is_serializable;
use crate::done::Summary;
use crate::reply::Reply;

/// Manage the servers of the cluster
#[derive(Debug, Args)]
pub(crate) struct Member {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Announce a new member, and print the settings to start it with
    ///
    /// In kv, the new member counts for the quorum once it runs and has caught up. In etcd, it counts at once, so a
    /// cluster of one stops until the second member starts. --learner avoids that.
    #[command(override_usage = "add <memberName> [options]")]
    Add(Add),
    /// Take a member out of the cluster for good
    ///
    /// The member stops. To return, it must be added again, with a new data directory.
    #[command(override_usage = "remove <memberID>")]
    Remove { member: OsString },
    /// Change the URLs at which the other members reach a member
    #[command(override_usage = "update <memberID> [options]")]
    Update(Update),
    /// List the members with their IDs and URLs
    ///
    /// The status "started" means that a member has run before. To see whether it runs now, use endpoint health.
    ///
    /// In the simple format a line holds, separated by commas: ID, status, name, peer addresses, client
    /// addresses, is learner.
    #[command(override_usage = "list")]
    List(List),
    /// Give a learner its vote; fails until it has caught up with the leader
    #[command(override_usage = "promote <memberID>")]
    Promote { member: OsString },
}

#[derive(Debug, Args)]
struct Add {
    #[arg(value_parser = text())]
    name: String,
    /// Accepted only for the error message, because users often omit `--peer-urls=`.
    #[arg(value_parser = text())]
    extra: Vec<String>,

    /// Reach the new member at these URLs, separated by commas; usually on port 2380. Required
    #[arg(long, value_name = "URLS", default_value = "")]
    peer_urls: String,

    /// Let the member copy the data without a vote, until it is promoted
    #[arg(long)]
    learner: bool,
}

#[derive(Debug, Args)]
struct Update {
    member: OsString,

    /// Replace all its peer URLs with these, separated by commas. Required
    #[arg(long, value_name = "URLS", default_value = "")]
    peer_urls: String,
}

#[derive(Debug, Args)]
struct List {
    /// Choose l for the latest list, or s for the member's own copy, which needs no quorum but may be stale
    #[arg(long, value_name = "LEVEL", default_value = "l")]
    consistency: String,
}

impl Member {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.command {
            Command::Add(command) => command.run(context).await,
            Command::Remove { member } => {
                let id = one_member(context, &member).await?;
                let cluster = context.client().await?.cluster();
                let response = cluster.remove(MemberRemoveRequest { id }).await?;
                let line = sentence(id, "removed from", &response.header);
                context.print(&Summary::new([line], "MemberRemoveResponse", response))
            }
            Command::Update(command) => command.run(context).await,
            Command::List(command) => command.run(context).await,
            Command::Promote { member } => {
                let id = one_member(context, &member).await?;
                let cluster = context.client().await?.cluster();
                let response = cluster.promote(MemberPromoteRequest { id }).await?;
                let line = sentence(id, "promoted in", &response.header);
                context.print(&Summary::new([line], "MemberPromoteResponse", response))
            }
        }
    }
}

impl Add {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        if !self.extra.is_empty() {
            return Err(too_many([self.name].into_iter().chain(self.extra)));
        }
        if self.peer_urls.is_empty() {
            return Err(Failure::args("member peer urls not provided"));
        }

        let cluster = context.client().await?.cluster();
        let request = MemberAddRequest {
            peer_urls: urls(&self.peer_urls)?,
            is_learner: self.learner,
        };
        let response = cluster.add(request).await?;

        let member = response.member.clone().unwrap_or_default();
        let how = if member.is_learner {
            "added as learner to"
        } else {
            "added to"
        };
        let members = initial_cluster(&response.members, member.id, &self.name);
        let variable = |name, value: &str| format!("{name}={}", go::quote(value.as_bytes()));
        let lines = [
            sentence(member.id, how, &response.header),
            String::new(),
            variable("ETCD_NAME", &self.name),
            variable("ETCD_INITIAL_CLUSTER", &members),
            variable("ETCD_INITIAL_ADVERTISE_PEER_URLS", &self.peer_urls),
            variable("ETCD_INITIAL_CLUSTER_STATE", "existing"),
        ];
        context.print(&Summary::new(lines, "MemberAddResponse", response))
    }
}

impl Update {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let id = one_member(context, &self.member).await?;
        if self.peer_urls.is_empty() {
            return Err(Failure::args("member peer urls not provided"));
        }

        let cluster = context.client().await?.cluster();
        let request = MemberUpdateRequest {
            id,
            peer_urls: urls(&self.peer_urls)?,
        };
        let response = cluster.update(request).await?;
        let line = sentence(id, "updated in", &response.header);
        context.print(&Summary::new([line], "MemberUpdateResponse", response))
    }
}

impl List {
    async fn run(self, context: &mut Context) -> Result<(), Failure> {
        let linearizable = !is_serializable(&self.consistency)?;
        let cluster = context.client().await?.cluster();
        let response = cluster.list(MemberListRequest { linearizable }).await?;

        if context.voice == Voice::Own && lists_proxies(&response.members) {
            kv_cmdline::remark(
                "Warning: the endpoint is a proxy, which lists proxies instead of members.",
            );
        }
        context.print(&Reply(&response))
    }
}

async fn one_member(context: &mut Context, word: &OsStr) -> Result<u64, Failure> {
    let bad_id = |why| format!("bad member ID arg ({why}), expecting ID in Hex");
    member_id(context, word, bad_id).await
}

/// Resolves a member ID or name to an ID. Invoked as `etcdctl`, only an ID is accepted, and `bad_id` turns the parse
/// error into etcdctl's message.
pub(crate) async fn member_id(
    context: &mut Context,
    word: &OsStr,
    bad_id: impl FnOnce(String) -> String,
) -> Result<u64, Failure> {
    let word = &*word.to_string_lossy();
    let id = go::parse_uint(word, 16);
    if context.voice == Voice::Etcd {
        return id.map_err(|why| Failure::args(bad_id(why)));
    }

    let cluster = context.client().await?.cluster();
    let list = cluster.list(MemberListRequest { linearizable: true });
    let members = list.await?.members;
    if lists_proxies(&members) {
        let endpoints = &context.settings()?.config.endpoints;
        return id.map_err(|_| kv_doctor::behind_proxy(endpoints));
    }
    choose(word, id.ok(), &members).map_err(Failure::args)
}

/// Returns the ID of the member that `word` refers to. A matching ID takes precedence over a matching name.
fn choose(word: &str, id: Option<u64>, members: &[MemberRecord]) -> Result<u64, String> {
    if let Some(id) = id.filter(|id| members.iter().any(|member| member.id == *id)) {
        return Ok(id);
    }

    // An empty word must not match a member that was never started, which has no name.
    let named = members
        .iter()
        .filter(|member| !word.is_empty() && member.name == word);
    let named: Vec<u64> = named.map(|member| member.id).collect();
    match (&named[..], id) {
        ([id], _) => Ok(*id),
        // Pass an unknown ID on, so that the server rejects it.
        ([], Some(id)) => Ok(id),
        ([], None) => Err(format!(
            "no member has the ID or name {word:?}; \"member list\" shows all members"
        )),
        (ids, _) => {
            let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
            Err(format!(
                "several members have the name {word:?}; use one of their IDs: {}",
                ids.join(", ")
            ))
        }
    }
}

fn too_many(words: impl Iterator<Item = String>) -> Failure {
    let mut message = "too many arguments".to_string();
    for word in words {
        if word.to_lowercase().starts_with("http") {
            message.push_str(&format!(", did you mean --peer-urls={word}"));
        }
    }
    Failure::args(message)
}

/// Splits and checks peer URLs before anything is sent.
fn urls(list: &str) -> Result<Vec<String>, Failure> {
    let urls: Vec<String> = list.split(',').map(|url| url.trim().to_string()).collect();
    for url in &urls {
        Url::parse(url)?;
    }
    Ok(urls)
}

fn sentence(id: u64, what: &str, header: &Option<ResponseHeader>) -> String {
    let cluster = header.unwrap_or_default().cluster_id;
    format!("Member {id:16x} {what} cluster {cluster:16x}")
}

/// Returns the value of `--initial-cluster` for the `new` member, whose `name` the cluster does not know yet.
fn initial_cluster(members: &[MemberRecord], new: u64, name: &str) -> String {
    let members = members.iter().flat_map(|member| {
        let name = if member.id == new { name } else { &member.name };
        let urls = member.peer_urls.iter();
        urls.map(move |url| format!("{name}={url}"))
    });
    members.collect::<Vec<String>>().join(",")
}

fn cells(member: &MemberRecord) -> [String; 6] {
    let status = if member.name.is_empty() {
        "unstarted"
    } else {
        "started"
    };
    [
        format!("{:x}", member.id),
        status.to_string(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

impl Render for Reply<'_, MemberListResponse> {
    fn formats(&self) -> &'static [Format] {
        use Format::*;
        &[Simple, Table, Json, Fields, Protobuf]
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        for member in &self.0.members {
            page.id("ID", member.id);
            page.quoted("Name", &member.name);
            for url in &member.peer_urls {
                page.quoted("PeerURL", url);
            }
            for url in &member.client_urls {
                page.quoted("ClientURL", url);
            }
            page.field("IsLearner", member.is_learner);
            page.line("");
        }
    }

    fn table(&self) -> Grid {
        Grid {
            heading: &[
                "ID",
                "STATUS",
                "NAME",
                "PEER ADDRS",
                "CLIENT ADDRS",
                "IS LEARNER",
            ],
            rows: self
                .0
                .members
                .iter()
                .map(|member| cells(member).to_vec())
                .collect(),
        }
    }

    fn brief(&self) -> Grid {
        let row = |member: &MemberRecord| {
            let [id, mut status, name, peers, clients, _] = cells(member);
            if member.is_learner && !name.is_empty() {
                status = "learner".into();
            }
            vec![name, status, id, clients, peers]
        };
        let mut rows: Vec<Vec<String>> = self.0.members.iter().map(row).collect();
        rows.sort();
        Grid {
            heading: &["NAME", "STATUS", "ID", "CLIENT URL", "PEER URL"],
            rows,
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("MemberListResponse", self.0)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_found_by_id_or_name() {
        let members = [
            (0xa1, "m1"),
            (0xc, "b"),
            (0xb, "m3"),
            (4, "twin"),
            (5, "twin"),
            (6, ""),
        ];
        let members = members.map(|(id, name)| MemberRecord {
            id,
            name: name.into(),
            ..MemberRecord::default()
        });
        let cases = [
            ("a1", Ok(0xa1)),
            ("m1", Ok(0xa1)),
            // `b` is both the ID of one member and the name of another.
            ("b", Ok(0xb)),
            ("123", Ok(0x123)),
            ("m9", Err("no member has the ID or name \"m9\"")),
            ("twin", Err("use one of their IDs: 4, 5")),
            ("", Err("no member has the ID or name \"\"")),
        ];
        for (word, expected) in cases {
            match (
                choose(word, go::parse_uint(word, 16).ok(), &members),
                expected,
            ) {
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (found, expected) => {
                    assert_eq!(found.as_ref().ok(), expected.as_ref().ok(), "{word}");
                }
            }
        }
    }
}
