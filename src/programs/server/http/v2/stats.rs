//! `/v2/stats`: statistics of this member, its store and its followers.

use std::time::Duration;

use http::{Method, Response, StatusCode};
use jiff::Timestamp;
use kv_text as text;
use serde_json::json;

use super::{error_response, method_not_allowed};
use crate::body::Body;
use crate::http::{JSON, answer, not_found};
use crate::member::Member;

pub(crate) fn serve(member: &Member, method: &Method, page: &str) -> Response<Body> {
    if !matches!(page, "self" | "store" | "leader") {
        return not_found();
    }
    if method != Method::GET {
        return method_not_allowed("GET");
    }

    let text = match page {
        "self" => own(member),
        "store" => member.node.machine().v2.stats(),
        _ if member.node.is_leader() => followers(member),
        _ => return error_response(StatusCode::FORBIDDEN, "not current leader"),
    };
    answer(StatusCode::OK, JSON, text)
}

/// Returns the current wall-clock time minus `lasted`, formatted as a timestamp.
fn since(member: &Member, lasted: Duration) -> String {
    let now = member.node.clock().wall_ms();
    let start = Timestamp::from_millisecond(now - lasted.as_millis() as i64);
    start.unwrap_or(Timestamp::UNIX_EPOCH).to_string()
}

fn own(member: &Member) -> String {
    let status = member.node.status();
    let state = match status.leader {
        0 => "StateCandidate",
        leader if leader == status.id => "StateLeader",
        _ => "StateFollower",
    };

    let clock = member.node.clock();
    let led = member.node.leader_age();
    let leader = match status.leader {
        0 => String::new(),
        leader => format!("{leader:x}"),
    };
    let (sent, received) = member.node.appends();

    format!(
        r#"{{"name":{},"id":"{:x}","state":"{state}","startTime":"{}","leaderInfo":{{"leader":"{leader}","uptime":"{}","startTime":"{}"}},"recvAppendRequestCnt":{received},"sendAppendRequestCnt":{sent}}}"#,
        json!(member.config.name),
        status.id,
        since(member, clock.uptime().0),
        text::format_duration(led),
        since(member, led),
    )
}

fn followers(member: &Member) -> String {
    let ms = |seconds: f64| seconds * 1000.0;
    let trips = member.node.peers().trips();
    let rows = trips.iter().map(|(id, trips)| {
        let latency = format!(
            r#"{{"current":{},"average":{},"standardDeviation":{},"minimum":{},"maximum":{}}}"#,
            ms(trips.last),
            ms(trips.average),
            ms(trips.deviation()),
            ms(trips.shortest),
            ms(trips.longest),
        );
        let failed = trips.missed;
        let good = trips.answered;
        format!(r#""{id:x}":{{"latency":{latency},"counts":{{"fail":{failed},"success":{good}}}}}"#)
    });

    let rows: Vec<String> = rows.collect();
    let own = member.identity().member_id;
    format!(
        r#"{{"leader":"{own:x}","followers":{{{}}}}}"#,
        rows.join(",")
    )
}
