//! `put`: stores one key.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;

use clap::Args;
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{LeaseGrantRequest, PutRequest, PutResponse};
use kv_cmdline::definition::EXPECTED;
use kv_cmdline::{Failure, OWN, progress};
use kv_context::Context;
use kv_output::{JsonStyle, Page, Render};
use kv_text::units::parse_duration;
use kv_text::{go, human_size};
use prost::Message;
use serde_json::Value;

use crate::commands::lease::{lease_of_key, parse_id};
use crate::reply::Reply;

/// Write a key, and replace its value if it exists
///
/// Without a value, it stores all of standard input, including a final newline. Write -- before a key or value that
/// begins with a dash. A key loses its lease unless you pass --lease or --ignore-lease.
#[derive(Debug, Args)]
#[command(override_usage = "put [options] <key> <value> (<value> can also be given from stdin)")]
pub(crate) struct Put {
    #[arg(id = "KEY", help_heading = EXPECTED)]
    key: Option<OsString>,
    #[arg(help_heading = EXPECTED)]
    value: Option<OsString>,

    /// Delete the key when this lease ends; `lease grant` prints the hexadecimal ID
    #[arg(long, value_name = "ID", default_value = "0")]
    lease: String,

    /// Also print the value that was replaced
    #[arg(long)]
    prev_kv: bool,

    /// Keep the value, and change only the lease; the key must exist
    #[arg(long)]
    ignore_value: bool,

    /// Keep the lease, and change only the value; the key must exist
    #[arg(long)]
    ignore_lease: bool,

    /// Delete the key after this time: seconds, or a duration such as 10m
    #[arg(long, value_name = "DURATION", help_heading = OWN)]
    ttl: Option<String>,
}

impl Put {
    pub(crate) async fn run(mut self, context: &mut Context) -> Result<(), Failure> {
        let ttl = self.ttl.as_deref().map(ttl_seconds).transpose()?;
        let has_lease = context.is_typed("lease");
        if ttl.is_some() && (has_lease || self.ignore_lease) {
            return Err(Failure::args(
                "--ttl creates a new lease, so it cannot be combined with --lease or --ignore-lease",
            ));
        }

        if has_lease && let Some(id) = lease_of_key(self.lease.as_ref(), context).await? {
            self.lease = go::lease_id(id);
        }

        let reads_value = self.key.is_some() && self.value.is_none() && !self.ignore_value;
        if reads_value && progress::is_shown(context.voice) && context.is_interactive() {
            kv_cmdline::remark("Type the value, and end it with Ctrl-D.");
        }
        let mut request = self.into_request(&mut context.input())?;

        let client = context.client().await?;
        if let Some(ttl) = ttl {
            // If the put fails, the unused lease expires by itself.
            let lease = client.lease().grant(LeaseGrantRequest { ttl, id: 0 }).await;
            request.lease = lease?.id;
        }

        let size = request.encoded_len() as u64;
        let response = client.kv().put(request).await;
        let response = response.map_err(|error| {
            if error.is(ApiError::RequestTooLarge) {
                Failure::from(error).with_hint(&format!("This request has {}", human_size(size)))
            } else {
                error.into()
            }
        })?;
        context.print(&Reply(&response))
    }

    pub(crate) fn into_request(self, input: &mut impl Read) -> Result<PutRequest, Failure> {
        let key = self.key.ok_or_else(missing_value)?.into_vec();
        let value = match self.value {
            Some(_) if self.ignore_value => {
                return Err(Failure::args(
                    "put command needs only 1 argument when 'ignore-value' is set",
                ));
            }
            Some(value) => value.into_vec(),
            None if self.ignore_value => Vec::new(),
            None => read_value(input)?,
        };
        let lease = parse_id(&self.lease, "lease ID")?;
        Ok(PutRequest {
            key,
            value,
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        })
    }
}

/// Parses `--ttl`. A duration is rounded up, because leases count whole seconds.
fn ttl_seconds(text: &str) -> Result<i64, Failure> {
    let duration = || {
        parse_duration(text)
            .ok()
            .map(|ttl| ttl.as_secs_f64().ceil() as i64)
    };
    let seconds = text.parse().ok().or_else(duration);
    seconds.filter(|seconds| *seconds > 0).ok_or_else(|| {
        Failure::args(format!(
            "invalid --ttl {text:?}: expected a positive number of seconds, or a duration such as 10m"
        ))
    })
}

fn read_value(input: &mut impl Read) -> Result<Vec<u8>, Failure> {
    let mut value = Vec::new();
    match input.read_to_end(&mut value) {
        Ok(length) if length > 0 => Ok(value),
        _ => Err(missing_value()),
    }
}

fn missing_value() -> Failure {
    Failure::args("put command needs 1 argument and input from stdin or 2 arguments")
}

impl Render for Reply<'_, PutResponse> {
    fn simple(&self, page: &mut Page) {
        page.line("OK");
        self.0.prev_kv.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(&self.0.header);
        self.0.prev_kv.iter().for_each(|kv| page.pair("Prev", kv));
    }

    fn json(&self, style: JsonStyle) -> Value {
        style.message("PutResponse", self.0)
    }

    fn protobuf(&self) -> Vec<u8> {
        self.0.encode_to_vec()
    }
}
