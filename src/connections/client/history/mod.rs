//! Reads the history of keys, and undoes changes.
//!
//! Changes are read with etcd's API: `Range` at a revision, and `Watch` from a revision. So this also works with etcd,
//! and needs only the usual permissions. Authors and times come from kv's `History` service.

mod events;
mod log;
mod origin;
mod read;
mod undo;

pub use events::{Events, Wanted};
use kv_api::error::ApiError;
pub use kv_api::kvpb::Origin;
pub use log::{Action, Feed, Filter, KeyChange, Revision, Version, log, versions};
pub use origin::{Point, author, has_origins, now, origins, revision_at};
pub(crate) use read::Bounds;
pub use read::{Pages, bounds, read};
pub use undo::{Effect, Plan, Step, Target, Undo, plan};

pub use crate::Keys;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Client(#[from] crate::Error),
    #[error("the history does not go back that far: it begins at revision {oldest}")]
    Compacted { oldest: i64 },
    #[error("this revision does not exist yet: the newest is {newest}")]
    Future { newest: i64 },
    #[error("this server is etcd, which does not record times or authors")]
    NoTimes,
    #[error(
        "no revision is known for that time: its changes are compacted, or were imported from etcd"
    )]
    TooEarly,
    /// Keys have changed since the undo was planned. The transaction of [`Plan::apply`] that detected this wrote
    /// nothing.
    #[error("another client has changed the keys since the preview")]
    Changed,
    #[error("the changes are too large to undo at once: undo them for longer prefixes, one by one")]
    TooLarge,
    #[error("cannot read the history: {0}")]
    Watch(String, Option<ApiError>),
}
