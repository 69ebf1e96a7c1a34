//! `bench range`: reads of a key or a range.

use std::ffi::OsString;

use kv_api::etcdserverpb::RangeRequest;
use kv_client::{Client, Error, prefix_end};
use kv_cmdline::{Failure, parse};

use super::flags::{Form, Global};
use super::load;
use super::report::Outcome;

const PAGE: i64 = 10_000;

/// Measure reads of a key, a prefix or a range
///
/// It writes nothing, so create the keys first.
#[derive(clap::Args)]
#[command(override_usage = "range key [end-range]")]
pub(crate) struct Range {
    #[arg(value_name = "key")]
    words: Vec<OsString>,
    /// Send this many reads per second; 0 means as many as possible
    #[arg(long, value_name = "N", default_value_t = 0)]
    rate: i64,
    /// Send this many reads in all
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    total: i64,
    /// Choose l for reads that a quorum confirms, or s for reads of the member's own copy
    #[arg(long, value_name = "LEVEL", default_value = "l")]
    consistency: String,
    /// Read at most this many keys in each request; 0 means all
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: i64,
    /// Count the keys instead of reading them
    #[arg(long)]
    count_only: bool,
    /// Leave out the values
    #[arg(long)]
    keys_only: bool,
    /// Receive each result as a stream of pieces
    #[arg(long)]
    stream: bool,
    /// Read in pages of 10000 keys
    #[arg(long)]
    paginate: bool,
    /// Read all keys that begin with the key
    #[arg(long)]
    prefix: bool,
}

/// Prints the consistency level, as etcd's tool does. Returns true for linearizable reads.
pub(super) fn announce(consistency: &str, global: &Global) -> Result<bool, Failure> {
    let kind = match consistency {
        "l" => "linearizable",
        "s" => "serializable",
        _ => {
            return Err(Failure::args(
                "invalid --consistency: use l (linearizable) or s (serializable)",
            ));
        }
    };
    if global.write_out == Form::Simple {
        kv_cmdline::say(format_args!("bench with {kind} range"));
    }
    Ok(consistency == "l")
}

/// Computes `key` and `range_end` from the arguments. A range cannot start at the empty key, so that becomes `\0`.
pub(super) fn bounds(key: Vec<u8>, end: Option<Vec<u8>>, prefix: bool) -> (Vec<u8>, Vec<u8>) {
    let end = match end {
        Some(end) => end,
        None if prefix && key.is_empty() => vec![0],
        None if prefix => prefix_end(&key),
        None => Vec::new(),
    };
    let from_the_first = key.is_empty() && !end.is_empty();
    (if from_the_first { vec![0] } else { key }, end)
}

impl Range {
    fn check(&self) -> Result<(), Failure> {
        let lacks_key = self.words.is_empty() && !self.prefix;
        if self.words.len() > 2 || lacks_key {
            return Err(Failure::args(
                "range needs a key, and optionally the end of the range",
            ));
        }
        if self.paginate && self.limit > 0 {
            return Err("--paginate and --limit are mutually exclusive".into());
        }
        if self.count_only && self.keys_only {
            return Err("`--keys-only` and `--count-only` cannot be set at the same time".into());
        }
        Ok(())
    }

    pub(crate) async fn run(self, global: &Global) -> Result<Outcome, Failure> {
        self.check()?;
        let linearizable = announce(&self.consistency, global)?;
        let clients = global.connect().await?;

        let mut words = parse::bytes(self.words).into_iter();
        let (key, range_end) = bounds(words.next().unwrap_or_default(), words.next(), self.prefix);
        let request = RangeRequest {
            key,
            range_end,
            limit: if self.paginate { PAGE } else { self.limit },
            serializable: !linearizable,
            count_only: self.count_only,
            keys_only: self.keys_only,
            ..Default::default()
        };

        let plan = global.plan(self.total, self.rate);
        load::run(global, "range", &clients, plan, |client, _| {
            let request = request.clone();
            async move {
                if self.stream {
                    client.kv().range_stream(request).await.map(drop)
                } else if self.paginate {
                    pages(client, request).await
                } else {
                    client.kv().range(request).await.map(drop)
                }
            }
        })
        .await
    }
}

/// Reads a whole range page by page at the revision of the first page.
async fn pages(client: &Client, mut request: RangeRequest) -> Result<(), Error> {
    loop {
        let reply = client.kv().range(request.clone()).await?;
        if request.revision == 0 {
            request.revision = reply.header.map_or(0, |header| header.revision);
        }
        let Some(last) = reply.kvs.last().filter(|_| reply.more) else {
            return Ok(());
        };
        request.key = [&last.key[..], &[0]].concat();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_bounds_follow_the_arguments() {
        type Case<'a> = (&'a str, Option<&'a str>, bool, &'a [u8], &'a [u8]);
        let cases: [Case<'_>; 6] = [
            ("a", None, false, b"a", b""),
            ("a", Some("c"), false, b"a", b"c"),
            ("a", None, true, b"a", b"b"),
            ("", None, true, b"\0", b"\0"),
            ("", Some("c"), false, b"\0", b"c"),
            ("", None, false, b"", b""),
        ];
        for (key, end, prefix, first, last) in cases {
            let found = bounds(key.into(), end.map(Vec::from), prefix);
            assert_eq!(
                (&found.0[..], &found.1[..]),
                (first, last),
                "{key:?} {end:?}"
            );
        }
    }
}
