//! Authors and times of changes. Only kv records them.

use std::path::Path;

use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, ZonedDateTime, civil};
use kv_api::kvpb::origin::Kind;
use kv_api::kvpb::origins_request::Change;
use kv_api::kvpb::{OriginsRequest, RevisionAtRequest};
use kv_text::go;
use tonic::Code;

use super::{Error, Origin, Result};
use crate::Client;

/// The number of changes in one request. Finding them holds the store's lock for about a millisecond.
const MAX_ORIGINS: usize = 1000;

/// Limit on the total size of the keys in one `Origins` request, to stay below the server's limit of 1.5 MiB.
const MAX_KEY_BYTES: usize = 256 << 10;

/// A point in the history of the store: a revision or a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Point {
    Revision(i64),
    Time(Timestamp),
}

impl Point {
    /// Parses a revision, an age, or a time. A time without an offset is in the time zone of `now`.
    pub fn parse(text: &str, now: &ZonedDateTime) -> std::result::Result<Point, String> {
        let text = text.trim();
        if text.starts_with('+') {
            return Err(
                "a leading + would mean the future; write an age as 10m or '10 minutes ago'".into(),
            );
        }
        if let Ok(revision) = text.parse::<i64>() {
            let point = (revision > 0).then_some(Point::Revision(revision));
            return point.ok_or_else(|| "the first revision is 1".into());
        }

        // A local time that occurs twice, at the end of summer time, needs an offset.
        let local = |time| {
            now.time_zone()
                .to_ambiguous_timestamp(time)
                .unambiguous()
                .ok()
        };
        let has_only = |marks: &str| {
            text.chars()
                .all(|character| character.is_ascii_digit() || marks.contains(character))
        };

        // Choose the parser by the characters in the text. The parsers of local times would silently ignore a UTC
        // offset or a time zone, and the parser of durations would accept the time of day `14:05:30`.
        let time = if let Ok(time) = text.parse::<Timestamp>() {
            Some(time)
        } else if has_only(":.") {
            text.parse()
                .ok()
                .and_then(|time| local(now.date().to_datetime(time)))
        } else if has_only(":.- T") {
            text.parse::<civil::DateTime>().ok().and_then(local)
        } else {
            let age = text.parse::<Span>().ok().filter(|_| !text.contains(':'));
            age.and_then(|age| now.checked_sub(age.abs()).ok())
                .map(|time| time.timestamp())
        };

        match time {
            Some(time) if time > now.timestamp() => Err("this time is in the future".into()),
            Some(time) => Ok(Point::Time(time)),
            None => Err(
                "expected a revision, or a time such as '10 minutes ago', 2h, 14:05 or '2026-03-01 14:05'".into(),
            ),
        }
    }
}

/// Returns the local time. Loads the time zone that `TZ` names from the system, because the jiff crate is built without
/// a time zone database.
pub fn now() -> ZonedDateTime {
    let named = std::env::var("TZ").ok().and_then(|name| {
        let file = Path::new("/usr/share/zoneinfo").join(name.trim_start_matches(':'));
        TimeZone::tzif(&name, &std::fs::read(file).ok()?).ok()
    });
    Timestamp::now().to_zoned_datetime(named.unwrap_or_else(TimeZone::system))
}

/// Returns the revision that was the newest at `point`.
pub async fn revision_at(client: &Client, point: Point) -> Result<i64> {
    let wall_time_ms = match point {
        Point::Revision(revision) => return Ok(revision),
        Point::Time(time) => time.as_millisecond(),
    };
    match client.revision_at(RevisionAtRequest { wall_time_ms }).await {
        Ok(found) if found.revision == 0 => Err(Error::TooEarly),
        Ok(found) => Ok(found.revision),
        Err(error) if error.code() == Code::Unimplemented => Err(Error::NoTimes),
        Err(error) => Err(error.into()),
    }
}

/// Returns true if the server records the authors and times of changes. kv does, and etcd does not.
pub async fn has_origins(client: &Client) -> Result<bool> {
    match client.origins(OriginsRequest::default()).await {
        Ok(_) => Ok(true),
        Err(error) if error.code() == Code::Unimplemented => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Returns the origin (author and time) of each change, if it is known. A change is given as a key and a revision.
pub async fn origins(client: &Client, changes: &[(&[u8], i64)]) -> Result<Vec<Option<Origin>>> {
    let mut found = Vec::with_capacity(changes.len());
    while found.len() < changes.len() {
        let mut request = OriginsRequest::default();
        let mut bytes = 0;
        for &(key, revision) in changes[found.len()..].iter().take(MAX_ORIGINS) {
            bytes += key.len();
            if bytes > MAX_KEY_BYTES && !request.changes.is_empty() {
                break;
            }
            let key = key.to_vec();
            request.changes.push(Change { key, revision });
        }

        let end = found.len() + request.changes.len();
        let known = |origin: Origin| (origin != Origin::default()).then_some(origin);
        match client.origins(request).await {
            Ok(response) => found.extend(response.origins.into_iter().map(known)),
            Err(error) if error.code() == Code::Unimplemented => break,
            Err(error) => return Err(error.into()),
        }
        found.resize(end, None);
    }

    found.resize(changes.len(), None);
    Ok(found)
}

/// Returns the shortest name for the author of a change. It can contain control characters.
pub fn author(origin: &Origin) -> String {
    let names = [&origin.user, &origin.certificate, &origin.address];
    let name = names.into_iter().find(|name| !name.is_empty());
    match (origin.kind(), name) {
        (Kind::LeaseExpiry, _) => format!("lease {} expired", go::lease_id(origin.lease)),
        (Kind::Migration, _) => "migration".into(),
        (_, name) => name.cloned().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use jiff::tz;

    use super::*;

    #[test]
    fn points_are_revisions_ages_or_local_times() {
        let now: Timestamp = "2026-03-02T12:00:00Z".parse().unwrap();
        let now = now.to_zoned_datetime(tz::TimeZone::fixed(tz::offset(2)));
        assert_eq!(Point::parse("1405", &now), Ok(Point::Revision(1405)));
        for (text, utc) in [
            ("10 minutes ago", "2026-03-02T11:50:00Z"),
            ("1h30m", "2026-03-02T10:30:00Z"),
            ("2 days ago", "2026-02-28T12:00:00Z"),
            ("13:05", "2026-03-02T11:05:00Z"),
            ("13:05:30", "2026-03-02T11:05:30Z"),
            ("2026-03-01", "2026-02-28T22:00:00Z"),
            ("2026-03-01 14:05:30", "2026-03-01T12:05:30Z"),
            ("2026-03-01T14:05:30.25Z", "2026-03-01T14:05:30.25Z"),
        ] {
            let wanted = Point::Time(utc.parse().unwrap());
            assert_eq!(Point::parse(text, &now), Ok(wanted), "{text}");
        }
        for text in [
            "",
            "0",
            "-3",
            "+3",
            "+10m",
            "14:05",
            "soon",
            "23:59:59",
            "03:18:18-05:00",
            "2026-03-01 03:18[America/New_York]",
            "19000 years ago",
            "2027-01-01",
        ] {
            assert!(Point::parse(text, &now).is_err(), "{text}");
        }
    }
}
