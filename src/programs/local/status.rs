//! `kv local status`: the state of each member's process, and the status that the member reports.

use std::path::Path;
use std::time::Duration;

use clap::{Args, ValueEnum};
use futures_util::future::join_all;
use kv_api::etcdserverpb::{StatusRequest, StatusResponse};
use kv_client::Client;
use kv_cmdline::terminal::Terminal;
use kv_cmdline::{Failure, Grid};
use kv_text::human_size;
use serde::Serialize;
use tonic::Code;

use crate::control;
use crate::control::{MemberState, Request, State};
use crate::home::Member;

/// Timeout for a status or metrics request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before retrying a member that is not available yet.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args)]
pub(crate) struct Status {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    write_out: Form,
}

#[derive(Clone, Copy, ValueEnum)]
enum Form {
    Table,
    Json,
}

impl Status {
    pub(crate) async fn run(self, dir: &Path) -> Result<(), Failure> {
        let states = control::ask(dir, &Request(None)).await?;
        let reports = reports(states).await;
        let text = match self.write_out {
            Form::Table => table(&reports).draw(Terminal::output()),
            Form::Json => serde_json::to_string(&reports).map_err(|error| error.to_string())?,
        };
        kv_cmdline::say(text);
        Ok(())
    }
}

/// Queries all members concurrently.
pub(crate) async fn reports(states: Vec<MemberState>) -> Vec<Report> {
    join_all(states.into_iter().map(Report::of)).await
}

/// A member's process state and status. Fields that the member did not report are `None`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    pub(crate) name: String,
    state: State,
    pid: Option<u32>,
    #[serde(rename = "clientURL")]
    client_url: String,
    #[serde(rename = "peerURL")]
    peer_url: String,
    /// Leader, follower or learner. `None` if the member does not answer or has no leader.
    pub(crate) role: Option<&'static str>,
    raft_term: Option<u64>,
    raft_applied_index: Option<u64>,
    db_size: Option<i64>,
}

impl Report {
    async fn of(standing: MemberState) -> Report {
        let MemberState { member, state, pid } = standing;
        let status = match pid {
            Some(_) => Some(ask(&member, Some(REQUEST_TIMEOUT)).await),
            None => None,
        };
        let role = match &status {
            Some(Ok(status)) => role(status),
            // With authentication enabled, the status request needs credentials.
            Some(Err(_)) => shown_role(&member).await,
            None => None,
        };

        let status = status.as_ref().and_then(|status| status.as_ref().ok());
        Report {
            client_url: member.client_url(),
            peer_url: member.peer_url(),
            name: member.name,
            state,
            pid,
            role,
            raft_term: status.map(|status| status.raft_term),
            raft_applied_index: status.map(|status| status.raft_applied_index),
            db_size: status.map(|status| status.db_size),
        }
    }

    fn row(&self) -> Vec<String> {
        let number = |number: Option<u64>| number.map_or(String::new(), |n| n.to_string());
        let size = |bytes: i64| human_size(bytes.max(0) as u64);
        vec![
            self.name.clone(),
            self.state.name().into(),
            self.role.unwrap_or_default().into(),
            self.client_url.clone(),
            number(self.pid.map(u64::from)),
            number(self.raft_term),
            number(self.raft_applied_index),
            self.db_size.map_or(String::new(), size),
        ]
    }
}

fn role(status: &StatusResponse) -> Option<&'static str> {
    let id = status.header.unwrap_or_default().member_id;
    match status.leader {
        0 => None,
        leader if leader == id => Some("leader"),
        _ if status.is_learner => Some("learner"),
        _ => Some("follower"),
    }
}

/// Reads the member's role from `/metrics`, which needs no credentials.
async fn shown_role(member: &Member) -> Option<&'static str> {
    let endpoint = member.client_config().endpoint(&member.client_url());
    let metrics = endpoint.metrics(REQUEST_TIMEOUT).await?;
    let is = |name| metrics.get(name) == Some(1.0);
    match is("etcd_server_has_leader") {
        false => None,
        true if is("etcd_server_is_leader") => Some("leader"),
        true if is("etcd_server_is_learner") => Some("learner"),
        true => Some("follower"),
    }
}

fn table(reports: &[Report]) -> Grid {
    Grid {
        heading: &[
            "NAME",
            "STATE",
            "ROLE",
            "CLIENT URL",
            "PID",
            "RAFT TERM",
            "APPLIED INDEX",
            "DB SIZE",
        ],
        rows: reports.iter().map(Report::row).collect(),
    }
}

async fn ask(member: &Member, limit: Option<Duration>) -> kv_client::Result<StatusResponse> {
    let mut config = member.client_config();
    config.request_timeout = limit;
    let client = Client::connect(config).await?;
    client.maintenance().status(StatusRequest {}).await
}

/// Waits until the member answers a request, even if with an error.
pub(crate) async fn first_answer(member: &Member) {
    while ask(member, None)
        .await
        .is_err_and(|error| error.code() == Code::Unavailable)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
