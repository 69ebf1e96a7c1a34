//! Lists the changes of a range by revision, and the versions of one key.

use std::collections::VecDeque;

use kv_api::kvpb::origin::Kind;
use kv_api::mvccpb::event::EventType;
use kv_api::mvccpb::{Event, KeyValue};

use super::{Bounds, Events, Keys, Origin, Result, Wanted, bounds, origins, read};
use crate::Client;

/// Number of revisions in the first window that [`log`] reads; etcd sends this many in one response. A watch only reads
/// forwards, so [`log`] goes back through the history in windows of revisions, the newest window first.
const FIRST_WINDOW_REVISIONS: i64 = 1000;

/// Each window of revisions that [`log`] reads is this many times larger than the previous one, so that a rarely
/// changed key needs few watches.
const WINDOW_GROWTH: i64 = 8;

/// Maximum bytes in one page of results, which bounds the client's memory. A page lists key versions or revisions.
const MAX_PAGE_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
    Delete,
}

impl Action {
    /// Returns the kind of change that produced a version of a key. The argument `None` stands for a deletion.
    pub fn of(kv: Option<&KeyValue>) -> Action {
        match kv {
            None => Action::Delete,
            Some(kv) if kv.version == 1 => Action::Create,
            Some(_) => Action::Update,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Action::Create => "create",
            Action::Update => "update",
            Action::Delete => "delete",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Vec<u8>,
    pub action: Action,
    /// The size of the new value in bytes.
    pub size: usize,
}

/// The changes of one revision that match a filter.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Revision {
    pub revision: i64,
    pub origin: Option<Origin>,
    pub count: usize,
    /// The number of new keys among the changes.
    pub created: usize,
    /// The number of deletions among the changes.
    pub deleted: usize,
    /// The longest prefix that all changed keys share.
    pub common_prefix: Vec<u8>,
    /// The revision's first changes, up to [`Filter::max_changes`]. The list is never empty.
    pub changes: Vec<KeyChange>,
}

impl Revision {
    /// Returns the size in memory, in bytes. The `origin` field's strings are not counted.
    pub fn bytes(&self) -> usize {
        let changes = self
            .changes
            .iter()
            .map(|change| size_of::<KeyChange>() + change.key.len());
        size_of::<Revision>() + self.common_prefix.len() + changes.sum::<usize>()
    }
}

#[derive(Clone, Debug)]
pub struct Filter {
    pub keys: Keys,
    /// If set, only changes by this author match: a user name, the name in a client certificate, or an IP address.
    pub author: Option<String>,
    /// [`Action::Delete`] does not match the expiry of a lease: routine expiries would hide the deletions by clients.
    pub action: Option<Action>,
    /// Only revisions with at least this many matching changes match.
    pub min_changes: usize,
    /// Maximum number of changes that are listed for one revision. Further changes are only counted.
    pub max_changes: usize,
    /// Size limit for the revisions that one call of [`log`] returns. A single revision may exceed it.
    pub max_bytes: usize,
}

impl Filter {
    pub fn new(keys: Keys) -> Filter {
        Filter {
            keys,
            author: None,
            action: None,
            min_changes: 1,
            max_changes: 100,
            max_bytes: MAX_PAGE_BYTES,
        }
    }

    fn wanted(&self) -> Wanted {
        match self.action {
            Some(Action::Delete) => Wanted::Deletions,
            _ => Wanted::Changes,
        }
    }

    fn group(&self, events: Vec<Event>) -> Vec<Revision> {
        let mut revisions: Vec<Revision> = Vec::new();
        for event in events {
            let is_put = event.r#type() == EventType::Put;
            let Some(kv) = event.kv else { continue };
            let action = Action::of(is_put.then_some(&kv));
            if self.action.is_some_and(|wanted| wanted != action) {
                continue;
            }

            let same = revisions.pop_if(|last| last.revision == kv.mod_revision);
            let mut group = same.unwrap_or_else(|| Revision {
                revision: kv.mod_revision,
                common_prefix: kv.key.to_vec(),
                ..Revision::default()
            });

            let pairs = group.common_prefix.iter().zip(&kv.key);
            let common = pairs.take_while(|(a, b)| a == b).count();
            group.common_prefix.truncate(common);
            group.count += 1;
            group.created += usize::from(action == Action::Create);
            group.deleted += usize::from(!is_put);
            if group.changes.len() < self.max_changes.max(1) {
                let key = kv.key.to_vec();
                let size = kv.value.len();
                group.changes.push(KeyChange { key, action, size });
            }
            revisions.push(group);
        }

        revisions.retain(|revision| revision.count >= self.min_changes);
        revisions
    }

    /// Returns true if a revision's origin decides whether it matches.
    fn needs_origins(&self) -> bool {
        self.author.is_some() || self.action == Some(Action::Delete)
    }

    /// Adds the author and time to each revision, and removes the revisions whose origin does not match.
    async fn attribute(&self, client: &Client, revisions: &mut Vec<Revision>) -> Result<()> {
        let firsts = revisions.iter();
        let firsts =
            Vec::from_iter(firsts.map(|entry| (&entry.changes[0].key[..], entry.revision)));
        let found = origins(client, &firsts).await?;
        for (revision, origin) in revisions.iter_mut().zip(found) {
            revision.origin = origin;
        }

        if let Some(name) = &self.author {
            let is_author = |origin: &Origin| {
                [&origin.user, &origin.certificate, &origin.address].contains(&name)
            };
            revisions.retain(|revision| revision.origin.as_ref().is_some_and(is_author));
        }

        if self.action == Some(Action::Delete) {
            let is_expiry = |origin: &Origin| origin.kind() == Kind::LeaseExpiry;
            revisions.retain(|revision| !revision.origin.as_ref().is_some_and(is_expiry));
        }
        Ok(())
    }
}

/// The revisions that match a filter, oldest first.
pub struct Feed {
    client: Client,
    filter: Filter,
    events: Events,
}

impl Feed {
    /// Starts to read the revisions `after + 1..=until`. Without `until`, the feed never ends.
    pub async fn open(
        client: &Client,
        filter: &Filter,
        after: i64,
        until: Option<i64>,
    ) -> Result<Feed> {
        Ok(Feed {
            client: client.clone(),
            filter: filter.clone(),
            events: Events::open(client, &filter.keys, (after, until), filter.wanted()).await?,
        })
    }

    /// Returns the next revisions, which may be none.
    pub async fn next(&mut self) -> Result<Option<Vec<Revision>>> {
        let Some(events) = self.events.next().await? else {
            return Ok(None);
        };
        let mut revisions = self.filter.group(events);
        self.filter.attribute(&self.client, &mut revisions).await?;
        Ok(Some(revisions))
    }
}

/// Returns the newest `limit` revisions in `after + 1..=until` that match the filter, newest first. Returns fewer if
/// they exceed [`Filter::max_bytes`]. The second result is the `until` to pass for the next page. It equals `after` if
/// there is no next page.
pub async fn log(
    client: &Client,
    filter: &Filter,
    after: i64,
    mut until: i64,
    limit: usize,
) -> Result<(Vec<Revision>, i64)> {
    let mut found = Vec::new();
    let mut size = FIRST_WINDOW_REVISIONS;
    let mut bytes = 0;
    let mut is_full = false;
    while !is_full && until > after {
        let start = after.max(until.saturating_sub(size));
        let mut events =
            Events::open(client, &filter.keys, (start, Some(until)), filter.wanted()).await?;

        let mut window = VecDeque::new();
        while let Some(events) = events.next().await? {
            let mut revisions = filter.group(events);
            if filter.needs_origins() {
                filter.attribute(client, &mut revisions).await?;
            }

            bytes += revisions.iter().map(Revision::bytes).sum::<usize>();
            window.extend(revisions);
            while let count = found.len() + window.len()
                && (count > limit || count > 1 && bytes > filter.max_bytes)
                && let Some(oldest) = window.pop_front()
            {
                bytes -= oldest.bytes();
                is_full = true;
            }
        }

        found.extend(window.into_iter().rev());
        is_full |= found.len() >= limit;
        until = start;
        size = size.saturating_mul(WINDOW_GROWTH);
    }

    if !filter.needs_origins() {
        filter.attribute(client, &mut found).await?;
    }

    let last = found.last().filter(|_| is_full);
    let next = last.map_or(after, |last| last.revision - 1);
    Ok((found, next))
}

#[derive(Clone, Debug, PartialEq)]
pub struct Version {
    pub revision: i64,
    /// The key-value pair that this revision wrote. `None` if this revision deleted the key.
    pub kv: Option<KeyValue>,
    pub origin: Option<Origin>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Versions {
    /// The versions of the key, newest first.
    pub versions: Vec<Version>,
    /// True if there may be older versions that can be read.
    pub more: bool,
    pub bounds: Bounds,
}

/// Returns up to `limit` versions of a key, from revision `until` backwards. 0 stands for the newest revision.
pub async fn versions(client: &Client, key: &[u8], until: i64, limit: usize) -> Result<Versions> {
    let filter = Filter::new(Keys::one(key));
    let bounds = bounds(client, &filter.keys).await?;
    let mut at = if until == 0 { bounds.newest } else { until };
    bounds.check(at.max(bounds.oldest))?;

    let mut versions = Vec::new();
    let mut bytes = 0;
    while at >= bounds.oldest && versions.len() < limit && bytes < MAX_PAGE_BYTES {
        let kv = read(client, key, at).await?;
        let revision = match &kv {
            Some(kv) => kv.mod_revision,
            // The key does not exist at this revision. A read does not tell when it was deleted, so search the watch
            // events for the deletion.
            None => match log(client, &filter, bounds.oldest, at, 1).await {
                Ok((deletions, _)) => deletions.first().map_or(0, |deletion| deletion.revision),
                Err(error) if versions.is_empty() => return Err(error),
                // Return the versions found so far. The request for the next page will report the error.
                Err(_) => break,
            },
        };

        at = revision - 1;
        if revision > 0 {
            bytes += kv.as_ref().map_or(0, |kv| kv.value.len());
            versions.push(Version {
                revision,
                kv,
                origin: None,
            });
        }
    }

    let changes = Vec::from_iter(versions.iter().map(|version| (key, version.revision)));
    for (version, origin) in versions.iter_mut().zip(origins(client, &changes).await?) {
        version.origin = origin;
    }

    Ok(Versions {
        versions,
        more: at >= bounds.oldest,
        bounds,
    })
}
