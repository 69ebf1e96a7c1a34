//! `lease`: grants, revokes, renews and inspects leases.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::{Args, Subcommand};
use futures_util::{StreamExt, stream};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
    ResponseHeader,
};
use kv_client::Client;
use kv_cmdline::Column::{Name, Number, Text};
use kv_cmdline::{Exit, Failure, Format, Table, Voice};
use kv_context::Context;
use kv_output::{CONCURRENT_REQUESTS, JsonStyle, Page, Render, list_or_null};
use kv_text::units::Unit;
use kv_text::{format_duration, go};
use prost::Message;
use serde_json::{Map, Value, json};

use crate::done::Done;
use crate::reply::Reply;

const TTL_HINT: &str = "The TTL is a number of seconds:  kv lease grant 60";

/// Make keys expire
#[derive(Debug, Args)]
pub(crate) struct Lease {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a lease that lasts a number of seconds, and print its ID
    ///
    /// Attach keys with put --lease. They are deleted when the lease ends.
    #[command(override_usage = "grant <ttl>")]
    Grant { ttl: OsString },
    /// End a lease now, and delete its keys
    #[command(override_usage = "revoke <leaseID>")]
    Revoke { lease: OsString },
    /// Show how long a lease has left
    #[command(override_usage = "timetolive <leaseID> [options]")]
    Timetolive(TimeToLive),
    /// List the leases that have not ended
    #[command(override_usage = "list")]
    List,
    /// Renew a lease until Ctrl-C
    ///
    /// Each renewal restores the full granted time. Writing a key does not renew its lease.
    #[command(override_usage = "keep-alive [options] <leaseID>")]
    KeepAlive(KeepAlive),
}

#[derive(Debug, Args)]
struct TimeToLive {
    lease: OsString,

    /// Also list the keys that expire with the lease
    #[arg(long)]
    keys: bool,
}

#[derive(Debug, Args)]
struct KeepAlive {
    lease: OsString,

    /// Renew the lease once, and exit
    #[arg(long)]
    once: bool,
}

impl Lease {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        match self.command {
            Command::Grant { ttl } => grant(&ttl.to_string_lossy(), context).await,
            Command::Revoke { lease } => revoke(&lease, context).await,
            Command::Timetolive(command) => time_to_live(command, context).await,
            Command::List => list(context).await,
            Command::KeepAlive(command) => keep_alive(command, context).await,
        }
    }
}

async fn grant(ttl: &str, context: &mut Context) -> Result<(), Failure> {
    let plain = Unit::Seconds
        .to_plain(ttl)
        .ok()
        .filter(|_| context.voice == Voice::Own);
    let ttl = go::parse_int(plain.as_deref().unwrap_or(ttl), 10)
        .map_err(|why| Failure::args(format!("bad TTL ({why})")).with_hint(TTL_HINT))?;
    let lease = context.client().await?.lease();
    let response = lease.grant(LeaseGrantRequest { ttl, id: 0 }).await;
    let response = response.map_err(|error| failed("grant", error))?;
    context.print(&Reply(&response))
}

async fn revoke(word: &OsStr, context: &mut Context) -> Result<(), Failure> {
    let id = match go::parse_int(&word.to_string_lossy(), 16) {
        // For `revoke`, a word that looks like a lease ID is never read as a key. Otherwise an expired ID could revoke
        // the lease of a key with that name.
        Ok(id) => id,
        Err(_) => lease_id(word, context).await?,
    };

    let lease = context.client().await?.lease();
    let response = lease.revoke(LeaseRevokeRequest { id }).await;
    let response = response.map_err(|error| failed("revoke", error))?;
    let sentence = format!("lease {} revoked", go::lease_id(id));
    context.print(&Done::new(sentence, response.header))
}

async fn list(context: &mut Context) -> Result<(), Failure> {
    let client = context.client_without_timeout().await?;
    let response = client.lease().list().await.map_err(no_connection)?;

    if let Some(style) = context.table_style()? {
        let ids = Vec::from_iter(response.leases.iter().map(|lease| lease.id));
        let mut table = table(&client, &ids).await?;
        if !table.is_empty() {
            return style.print(&mut table);
        }
    }
    context.print(&Reply(&response))
}

/// Returns a row for each of the leases that still exists.
async fn table(client: &Client, ids: &[i64]) -> Result<Table, Failure> {
    let columns = [
        Name("ID"),
        Number("GRANTED"),
        Number("REMAINING"),
        Number("KEY COUNT"),
        Text("KEYS"),
    ];
    let mut table = Table::new(&columns);

    let requests = stream::iter(ids).map(|id| inspect(client, *id));
    let mut answers = requests.buffered(CONCURRENT_REQUESTS);
    while let Some(answer) = answers.next().await {
        let Remaining { keys, mut response } = answer.map_err(no_connection)?;
        if has_expired(&response) {
            continue;
        }

        table.text(&go::lease_id(response.id));
        for seconds in [response.granted_ttl, response.ttl] {
            table.text(&format_duration(Duration::from_secs(seconds.max(0) as u64)));
        }
        if keys {
            response.keys.sort();
            table.number(response.keys.len() as i64);
            table.bytes(&response.keys.join(&b", "[..]));
        } else {
            table.text("");
            table.text("(permission denied)");
        }
    }
    Ok(table)
}

/// Returns the times of a lease, and its keys if the user may read all of them.
async fn inspect(client: &Client, id: i64) -> kv_client::Result<Remaining> {
    let lease = client.lease();
    let ask = async |keys| -> kv_client::Result<Remaining> {
        let response = lease
            .time_to_live(LeaseTimeToLiveRequest { id, keys })
            .await?;
        Ok(Remaining { keys, response })
    };
    match ask(true).await {
        Err(error) if error.is(ApiError::PermissionDenied) => ask(false).await,
        answer => answer,
    }
}

fn has_expired(response: &LeaseTimeToLiveResponse) -> bool {
    response.granted_ttl == 0 && response.ttl == -1
}

async fn time_to_live(command: TimeToLive, context: &mut Context) -> Result<(), Failure> {
    let id = lease_id(&command.lease, context).await?;
    let request = LeaseTimeToLiveRequest {
        id,
        keys: command.keys,
    };
    let client = context.client_without_timeout().await?;

    if let Some(style) = context.table_style()? {
        let mut table = table(&client, &[id]).await?;
        if !table.is_empty() {
            return style.print(&mut table);
        }
    }

    let response = client.lease().time_to_live(request).await;
    let response = response.map_err(no_connection)?;
    context.print(&Remaining {
        keys: command.keys,
        response,
    })
}

async fn keep_alive(command: KeepAlive, context: &mut Context) -> Result<(), Failure> {
    let id = lease_id(&command.lease, context).await?;
    let lease = context.client_without_timeout().await?.lease();
    if command.once {
        let response = lease.keep_alive_once(id).await.map_err(no_connection)?;
        return context.print(&Reply(&response));
    }

    let mut renewals = lease.keep_alive(id);
    while let Some(response) = renewals.next().await {
        context.print(&Reply(&response))?;
    }

    let is_text = context.format()? == Format::Simple || context.table_style()?.is_some();
    if is_text {
        context.line(format_args!(
            "lease {} expired or revoked.",
            go::lease_id(id)
        ))?;
    }
    Ok(())
}

async fn lease_id(word: &OsStr, context: &mut Context) -> Result<i64, Failure> {
    if let Some(id) = lease_of_key(word, context).await? {
        return Ok(id);
    }
    parse_id(&word.to_string_lossy(), "lease ID arg")
}

/// Parses a hexadecimal lease ID. `what` is its name in the error.
pub(crate) fn parse_id(text: &str, what: &str) -> Result<i64, Failure> {
    let hint = "Pass the ID of a lease, or a key that has a lease. To list the IDs:  kv lease list";
    let bad = |why| Failure::args(format!("bad {what} ({why}), expecting ID in Hex"));
    go::parse_int(text, 16).map_err(|why| bad(why).with_hint(hint))
}

/// Returns the lease of the key `word`: `kv` accepts a key in place of a lease ID.
///
/// Returns `None` if the caller must read `word` as an ID. An existing lease takes precedence over a key that looks like
/// its ID, and 0 always means no lease.
pub(crate) async fn lease_of_key(
    word: &OsStr,
    context: &mut Context,
) -> Result<Option<i64>, Failure> {
    /// All commands print lease IDs with this many hexadecimal digits. An argument of that form is always read as a
    /// lease ID, never as a key.
    const ID_DIGITS: usize = 16;

    let id = go::parse_int(&word.to_string_lossy(), 16).ok();
    let is_id = id.is_some_and(|id| id == 0 || word.len() == ID_DIGITS);
    if context.voice == Voice::Etcd || word.is_empty() || is_id {
        return Ok(None);
    }

    let client = context.client().await?;
    // Read the key with its value: with `keys_only`, etcd 3.7 omits the lease.
    let request = RangeRequest::one(word.as_bytes());
    let lease = client.kv().range(request).await;
    let lease = lease.map(|response| response.kvs.first().map(|kv| kv.lease));

    match (id, lease) {
        (None, lease) => match lease? {
            None => Err(Failure::args(format!(
                "{word:?} is neither a key nor a lease ID"
            ))),
            Some(0) => Err(Failure::args(format!(
                "the key {word:?} has no lease, so it does not expire"
            ))),
            lease => Ok(lease),
        },
        (Some(id), Ok(Some(lease))) if lease != 0 => {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            let exists = client.lease().time_to_live(request).await?.granted_ttl > 0;
            Ok((!exists).then_some(lease))
        }
        // The word is a valid ID, so ignore a failed read: the user may have no permission for a key with this name.
        (Some(_), _) => Ok(None),
    }
}

fn failed(action: &str, error: kv_client::Error) -> Failure {
    Failure::from(error).map(|why| format!("failed to {action} lease ({why})"))
}

/// Like etcdctl, `list`, `timetolive` and `keep-alive --once` exit with code 2 if their request fails.
fn no_connection(error: kv_client::Error) -> Failure {
    Failure::new(Exit::BadConnection, error)
}

/// Returns one JSON object with the header's fields followed by those of `more`.
fn flat(header: &Option<ResponseHeader>, more: Value, style: JsonStyle) -> Value {
    let header = style.message("ResponseHeader", &header.unwrap_or_default());
    let objects = [header.as_object(), more.as_object()].into_iter().flatten();
    Value::Object(objects.flat_map(Map::clone).collect())
}

fn encoded(header: &Option<ResponseHeader>) -> Vec<u8> {
    header.unwrap_or_default().encode_to_vec()
}

impl Render for Reply<'_, LeaseGrantResponse> {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!(
            "lease {} granted with TTL({}s)",
            go::lease_id(self.0.id),
            self.0.ttl
        ));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        page.lease("ID", self.0.id);
        page.field("TTL", self.0.ttl);
    }

    fn json(&self, style: JsonStyle) -> Value {
        let lease = json!({ "ID": self.0.id, "TTL": self.0.ttl, "Error": self.0.error });
        flat(&self.0.header, lease, style)
    }

    fn protobuf(&self) -> Vec<u8> {
        encoded(&self.0.header)
    }
}

struct Remaining {
    /// True if the keys were requested.
    keys: bool,
    response: LeaseTimeToLiveResponse,
}

impl Render for Remaining {
    fn simple(&self, page: &mut Page) {
        let LeaseTimeToLiveResponse {
            id,
            ttl,
            granted_ttl,
            keys,
            ..
        } = &self.response;
        let id = go::lease_id(*id);
        if has_expired(&self.response) {
            return page.line(format_args!("lease {id} already expired"));
        }

        let mut line =
            format!("lease {id} granted with TTL({granted_ttl}s), remaining({ttl}s)").into_bytes();
        if self.keys {
            let keys = Vec::from_iter(keys.iter().map(|key| page.key_in_line(key)));
            line.extend(b", attached keys([");
            line.extend(keys.join(&b' '));
            line.extend(b"])");
        }
        page.verbatim(&line);
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.response.header);
        page.lease("ID", self.response.id);
        page.field("TTL", self.response.ttl);
        page.field("GrantedTTL", self.response.granted_ttl);
        for key in &self.response.keys {
            page.quoted("Key", key);
        }
    }

    fn json(&self, style: JsonStyle) -> Value {
        let keys = self.response.keys.iter().map(|key| style.bytes(key));
        let lease = json!({
            "id": self.response.id,
            "ttl": self.response.ttl,
            "granted-ttl": self.response.granted_ttl,
            "keys": list_or_null(keys.collect()),
        });
        flat(&self.response.header, lease, style)
    }

    fn protobuf(&self) -> Vec<u8> {
        encoded(&self.response.header)
    }
}

impl Render for Reply<'_, LeaseLeasesResponse> {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!("found {} leases", self.0.leases.len()));
        for lease in &self.0.leases {
            page.line(go::lease_id(lease.id));
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        self.0
            .leases
            .iter()
            .for_each(|lease| page.lease("ID", lease.id));
    }

    fn json(&self, style: JsonStyle) -> Value {
        let leases = self.0.leases.iter();
        let leases = Value::from_iter(leases.map(|lease| json!({ "id": lease.id })));
        flat(&self.0.header, json!({ "leases": leases }), style)
    }

    fn protobuf(&self) -> Vec<u8> {
        encoded(&self.0.header)
    }
}

impl Render for Reply<'_, LeaseKeepAliveResponse> {
    fn simple(&self, page: &mut Page) {
        page.line(format_args!(
            "lease {} keepalived with TTL({})",
            go::lease_id(self.0.id),
            self.0.ttl
        ));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        page.lease("ID", self.0.id);
        page.field("TTL", self.0.ttl);
    }

    fn json(&self, style: JsonStyle) -> Value {
        let lease = json!({ "ID": self.0.id, "TTL": self.0.ttl });
        flat(&self.0.header, lease, style)
    }

    fn protobuf(&self) -> Vec<u8> {
        encoded(&self.0.header)
    }
}
