//! One call of the console's JSON API: its parameters, and the dispatch by call name.

use std::sync::Arc;
use std::time::Duration;

use kv_client::history::Keys;
use kv_client::{Client, Config};
use serde::Deserialize;
use serde_json::Value;

use super::history::UndoProgress;
use super::values::Key;
use super::{Charts, Code, Error, Result, access, history, keys, members};

/// Timeout for a whole call. Each request to the cluster also has the client's own timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for applying an undo, which needs 8,000 transactions for a million keys.
const UNDO_TIMEOUT: Duration = Duration::from_secs(600);

/// How often a running call checks that a server is still connected.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The parameters of all calls. A call ignores those that it does not use.
#[derive(Deserialize)]
pub(crate) struct Params {
    pub(crate) key: Option<Key>,
    pub(crate) prefix: Option<Key>,
    pub(crate) separator: Option<Key>,
    pub(crate) query: Option<Key>,
    pub(crate) cursor: Option<Key>,
    pub(crate) limit: Option<usize>,
    pub(crate) values: Option<bool>,
    pub(crate) text: Option<String>,
    pub(crate) base64: Option<String>,
    pub(crate) revision: Option<i64>,
    pub(crate) mod_revision: Option<i64>,
    pub(crate) after: Option<i64>,
    pub(crate) deletes: Option<bool>,
    /// Selects the revisions that changed at least this many keys.
    pub(crate) min_keys: Option<usize>,
    /// The revision or time to which an undo returns the keys.
    pub(crate) to: Option<Point>,
    /// For an undo: the single revision to undo.
    pub(crate) revert: Option<i64>,
    pub(crate) without_lease: Option<bool>,
    /// Identifies the undo plan that the user saw in the preview.
    pub(crate) fingerprint: Option<String>,
    pub(crate) user: Option<String>,
    /// The ID of a member, a lease or an undo. It is a hexadecimal string, because JavaScript's numbers have only 53
    /// bits.
    pub(crate) id: Option<String>,
    pub(crate) compare: Option<bool>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a revision or a time")]
pub(crate) enum Point {
    Revision(i64),
    Text(String),
}

impl Params {
    pub(crate) fn parse(body: &[u8]) -> Result<Params> {
        let invalid = |error| Error::invalid(format!("invalid request: {error}"));
        serde_json::from_slice(body).map_err(invalid)
    }

    pub(crate) fn key(&self) -> Result<&[u8]> {
        required(self.key.as_deref(), "key")
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().unwrap_or_default()
    }

    /// Returns the key or prefix that the call changes. One of them is required, because an empty default would select
    /// all keys.
    pub(crate) fn keys(&self) -> Result<Keys> {
        match (&self.key, &self.prefix) {
            (Some(key), None) => Ok(Keys::one(key)),
            (None, Some(prefix)) => Ok(Keys::prefix(prefix)),
            _ => Err(Error::invalid("this call needs either a key or a prefix")),
        }
    }

    pub(crate) fn id(&self) -> Result<u64> {
        let id = self
            .id
            .as_ref()
            .and_then(|id| u64::from_str_radix(id, 16).ok());
        required(id, "id")
    }

    /// Parses the paging cursor of a call whose cursor is a revision or a lease ID.
    pub(crate) fn cursor_number(&self) -> Result<Option<i64>> {
        let parse = |cursor| required(String::from_utf8_lossy(cursor).parse().ok(), "cursor");
        self.cursor.as_deref().map(parse).transpose()
    }
}

pub(crate) fn required<T>(value: Option<T>, name: &str) -> Result<T> {
    value.ok_or_else(|| Error::invalid(format!("the field {name} is missing or invalid")))
}

pub(crate) struct Call {
    pub(crate) params: Params,
    /// The gRPC client for this API call. Both `client` and `config` carry the user's credentials.
    pub(crate) client: Client,
    pub(crate) config: Config,
    /// From the console's last survey.
    pub(crate) known: kv_doctor::Known,
    pub(crate) connection_flags: String,
    pub(crate) is_writable: bool,
    pub(crate) charts: Arc<Charts>,
    pub(crate) undo_progress: Arc<UndoProgress>,
}

/// Returns true for the calls that a read-only console rejects.
pub(crate) fn is_write(name: &str) -> bool {
    matches!(
        name,
        "put" | "delete" | "undo/apply" | "move-leader" | "compact" | "disarm"
    )
}

impl Call {
    pub(crate) async fn run(&self, name: &str) -> Result<Value> {
        let timeout = if name == "undo/apply" {
            UNDO_TIMEOUT
        } else {
            CALL_TIMEOUT
        };
        // These calls report members that do not answer, instead of failing.
        let needs_server = !matches!(name, "members" | "doctor" | "charts");
        tokio::select! {
            answer = self.dispatch(name) => answer,
            error = self.disconnected(), if needs_server => Err(error),
            () = tokio::time::sleep(timeout) => Err(kv_client::Error::DeadlineExceeded.into()),
        }
    }

    async fn dispatch(&self, name: &str) -> Result<Value> {
        match name {
            "session" => access::session(self).await,
            "access" => access::users_and_roles(self).await,
            "tree" => keys::tree(self).await,
            "search" => keys::search(self).await,
            "usage" => keys::usage(self).await,
            "get" => keys::get(self).await,
            "leases" => keys::leases(self).await,
            "lease" => keys::lease(self).await,
            "history" => history::versions(self).await,
            "log" => history::log(self).await,
            "changes" => history::changes(self).await,
            "undo/plan" => history::plan_undo(self).await,
            "undo/progress" => history::undo_progress(self),
            "members" => members::list(self).await,
            "doctor" => members::doctor(self).await,
            "charts" => Ok(self.charts.to_json()),
            // A call that `is_write` does not list ends here. So a write below that is missing from `is_write` cannot
            // bypass read-only mode.
            _ if !is_write(name) => Err(unknown(name)),
            "put" => keys::put(self).await,
            "delete" => keys::delete(self).await,
            "undo/apply" => history::apply_undo(self).await,
            "move-leader" => members::move_leader(self).await,
            "compact" => members::compact(self).await,
            "disarm" => members::disarm(self).await,
            _ => Err(unknown(name)),
        }
    }

    /// Resolves once no server is connected, so that the API call can fail early. Otherwise a request would wait for a
    /// server until its timeout, and a watch forever.
    async fn disconnected(&self) -> Error {
        loop {
            tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
            if let Some(problem) = self.client.problem().map(|problem| problem.cause) {
                let endpoints = self.config.endpoints.join(", ");
                return Error::new(
                    Code::Unavailable,
                    format!("no connection to {endpoints}: {problem}"),
                );
            }
        }
    }
}

fn unknown(name: &str) -> Error {
    Error::new(Code::NotFound, format!("the console has no call {name:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undo_target_is_a_revision_or_a_time() {
        let to = |json: &str| Params::parse(json.as_bytes()).map(|params| params.to);
        assert!(matches!(to(r#"{"to":7}"#), Ok(Some(Point::Revision(7)))));
        assert!(matches!(to(r#"{"to":"1h"}"#), Ok(Some(Point::Text(_)))));
        let error = to(r#"{"to":[0]}"#).err().unwrap();
        assert!(error.message.contains("expected a revision or a time"));
    }
}
