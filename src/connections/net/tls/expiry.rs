//! Warns before the certificates of a member or a proxy expire.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tracing::warn;

use super::Acceptor;
use crate::Dialer;

pub const DAY: i64 = 24 * 3600;

/// The interval between checks of the files. An operator waits for the log line.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The numbers of days before a certificate expires at which a warning is logged.
const WARNINGS: [i64; 4] = [0, 1, 7, 30];

/// Returns the seconds until each certificate in use expires, by file path.
pub fn seconds_left<'a>(
    acceptors: impl IntoIterator<Item = &'a Arc<Acceptor>>,
    dialer: &Dialer,
) -> HashMap<String, i64> {
    let served = acceptors.into_iter().filter_map(|acceptor| {
        let path = acceptor.options().cert_source().to_string();
        Some((path, acceptor.until()?))
    });
    let all = served.chain(dialer.certificate());
    all.map(|(path, until)| (path, seconds_until(until)))
        .collect()
}

/// The last warning for each file, so that none is repeated.
#[derive(Default)]
pub struct Warnings(HashMap<String, Option<i64>>);

impl Warnings {
    /// Logs a warning if one has become due for a certificate that expires in `left` seconds.
    pub fn check(&mut self, path: &str, left: i64) {
        let due = warning(left);
        if self.0.insert(path.into(), due) == Some(due) {
            return;
        }

        match due {
            Some(0) => warn!(
                path,
                "TLS certificate has expired; replace the file, no restart is needed"
            ),
            Some(_) => warn!(
                path,
                "days-left" = left / DAY,
                "TLS certificate expires soon; replace the file, no restart is needed"
            ),
            None => {}
        }
    }
}

pub fn seconds_until(time: SystemTime) -> i64 {
    let seconds = |span: Duration| i64::try_from(span.as_secs()).unwrap_or(i64::MAX);
    match time.duration_since(SystemTime::now()) {
        Ok(left) => seconds(left),
        Err(past) => -seconds(past.duration()),
    }
}

/// Returns the smallest warning threshold, in days, that applies to a certificate that expires in `left` seconds.
pub fn warning(left: i64) -> Option<i64> {
    WARNINGS.into_iter().find(|days| left <= days * DAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_warnings_are_due_a_month_a_week_and_a_day_before() {
        let cases = [
            (31.0, None),
            (30.0, Some(30)),
            (7.1, Some(30)),
            (6.9, Some(7)),
            (0.5, Some(1)),
            (-1.0, Some(0)),
        ];
        for (days, due) in cases {
            assert_eq!(warning((days * DAY as f64) as i64), due, "{days}");
        }
    }
}
