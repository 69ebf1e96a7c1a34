//! The JSON report: one line for each request type. Latencies are in milliseconds.

use serde_json::{Map, Value, json};

use super::Part;
use crate::cost::Member;
use crate::recorder::Second;

const PERCENTILES: [f64; 6] = [50.0, 90.0, 95.0, 99.0, 99.9, 99.99];

pub(crate) fn line(part: &Part, members: &[Member]) -> Value {
    let report = &part.report;
    let mut latency = Map::new();
    if !report.latencies.is_empty() {
        let all = &report.latencies;
        let mut set = |name: &str, nanos: f64| latency.insert(name.into(), json!(nanos / 1e6));
        set("min", all.min() as f64);
        set("mean", all.mean());
        set("stddev", all.stdev());
        for percent in PERCENTILES {
            set(
                &format!("p{percent}"),
                all.value_at_percentile(percent) as f64,
            );
        }
        set("max", all.max() as f64);
    }

    let mut line = json!({
        "name": part.name,
        "began": report.began,
        "requests": report.requests(),
        "errors": report.errors,
        "seconds": report.elapsed.as_secs_f64(),
        "rate": report.rate(),
        "latency_ms": latency,
        "each_second": report.seconds.iter().map(second).collect::<Vec<_>>(),
    });

    let members: Vec<Value> = members.iter().filter_map(member).collect();
    if !members.is_empty() {
        line["members"] = members.into();
    }
    line.sort_all_objects();
    line
}

fn second(second: &Second) -> Value {
    let millis = |nanos: u64| nanos as f64 / 1e6;
    json!({
        "requests": second.requests,
        "p50": millis(second.p50),
        "p99": millis(second.p99),
        "max": millis(second.max),
    })
}

fn member(member: &Member) -> Option<Value> {
    let used = member.used()?;
    Some(json!({
        "endpoint": member.endpoint,
        "cpu_seconds": used.cpu,
        "memory_bytes": used.memory,
        "logged_bytes": used.logged,
        "database_bytes": used.size,
        "sync_ms": used.sync().map(|seconds| seconds * 1000.0),
        "busy": member.busy().iter().map(|(_, busy)| busy).collect::<Vec<_>>(),
    }))
}
