//! The human-readable report: tables, with latencies in milliseconds.

use std::fmt::Write;
use std::time::Instant;

use hdrhistogram::Histogram;
use kv_cmdline::Grid;
use kv_cmdline::terminal::Terminal;
use kv_text::human_size;

use super::{Outcome, Part};
use crate::cost::Member;
use crate::recorder::Recorder;

const BAR: usize = 40;

/// Formats all results. Columns that do not fit the terminal are dropped from the right.
pub(crate) fn text(outcome: &Outcome) -> String {
    let terminal = Terminal::output();
    let measured = outcome
        .parts
        .iter()
        .filter(|part| part.report.requests() > 0);
    let measured: Vec<&Part> = measured.collect();

    let mut out = String::new();
    if !measured.is_empty() {
        out.push('\n');
        let grid = Grid {
            heading: &[
                "REQUESTS",
                "PER SECOND",
                "P50",
                "P90",
                "P99",
                "P99.9",
                "P99.99",
                "SLOWEST",
                "COUNT",
            ],
            rows: measured.iter().map(|part| figures(part)).collect(),
        };
        let _ = writeln!(out, "{}", grid.draw(terminal));
    }

    if let [only] = measured[..] {
        out.push('\n');
        for (bound, share) in doubling(&only.report.latencies) {
            let bar = "∎".repeat((share * BAR as f64).ceil() as usize);
            let bound = millis(bound);
            let share = share * 100.0;
            let _ = writeln!(out, "  up to {bound:>11}  {share:>6.2} %  {bar}");
        }
    }

    let members: Vec<Vec<String>> = outcome.members.iter().filter_map(cost).collect();
    if !members.is_empty() {
        let grid = Grid {
            heading: &["MEMBER", "CPU", "MEMORY", "LOGGED", "LOG SYNC", "DB SIZE"],
            rows: members,
        };
        let _ = writeln!(out, "\n{}", grid.draw(terminal));
    }

    for part in &outcome.parts {
        for (message, count) in &part.report.errors {
            let _ = writeln!(out, "\n  {}: {count} failed: {message}", part.name);
        }
    }
    out
}

fn figures(part: &Part) -> Vec<String> {
    let report = &part.report;
    let percentiles = [50.0, 90.0, 99.0, 99.9, 99.99];
    let percentiles =
        percentiles.map(|percent| report.percentile(percent).map_or(String::new(), millis));

    let mut row = vec![part.name.clone(), format!("{:.0}", report.rate())];
    row.extend(percentiles);
    row.push(millis(report.latencies.max()));
    row.push(report.requests().to_string());
    row
}

fn cost(member: &Member) -> Option<Vec<String>> {
    let used = member.used()?;
    let sync = used
        .sync()
        .map_or(String::new(), |seconds| format!("{:.2} ms", seconds * 1e3));
    Some(vec![
        member.endpoint.clone(),
        format!("{:.0}%", used.cpu / used.at.max(1e-9) * 100.0),
        human_size(used.memory as u64),
        human_size(used.logged.max(0.0) as u64),
        sync,
        human_size(used.size as u64),
    ])
}

/// Formats a latency in milliseconds, with about three significant digits.
fn millis(nanos: u64) -> String {
    let millis = nanos as f64 / 1e6;
    match millis {
        ..10.0 => format!("{millis:.2} ms"),
        10.0..100.0 => format!("{millis:.1} ms"),
        _ => format!("{millis:.0} ms"),
    }
}

/// Formats the rate and the latencies of each request type in the last second.
pub(crate) fn last_second(recorders: &[(String, Recorder)], now: Instant) -> String {
    let mut out = String::new();
    for (name, recorder) in recorders {
        let last = recorder.last_second(now);
        let _ = write!(out, "  {name} {}/s", last.requests);
        if last.requests > 0 {
            let p50 = millis(last.p50);
            let p99 = millis(last.p99);
            let max = millis(last.max);
            let _ = match recorders.len() {
                1 => write!(out, "  p50 {p50}, p99 {p99}, max {max}"),
                _ => write!(out, " p99 {p99}"),
            };
        }
    }
    out
}

/// Formats the number of requests so far.
pub(crate) fn totals(recorders: &[(String, Recorder)]) -> String {
    let done: u64 = recorders
        .iter()
        .map(|(_, recorder)| recorder.successes())
        .sum();
    let failed: u64 = recorders
        .iter()
        .map(|(_, recorder)| recorder.failures())
        .sum();
    format!("{done} done, {failed} failed")
}

/// Returns the upper bound and the share of requests for each histogram bucket. The bounds double, so that both the
/// many fast requests and the few slow ones stay visible.
fn doubling(latencies: &Histogram<u64>) -> Vec<(u64, f64)> {
    let mut bound = latencies.min().next_power_of_two();
    let mut before = 0;
    let mut steps = Vec::new();
    while before < latencies.len() {
        let up_to = latencies.count_between(0, bound);
        steps.push((bound, (up_to - before) as f64 / latencies.len() as f64));
        before = up_to;
        bound *= 2;
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::tests::report;

    #[test]
    fn doubling_buckets_hold_every_request_once() {
        let steps = doubling(&report((1..=1000).chain([60_000]), &[]).latencies);
        let sum: f64 = steps.iter().map(|(_, share)| share).sum();
        assert!((sum - 1.0).abs() < 1e-9 && steps.len() < 20, "{steps:?}");
    }

    #[test]
    fn each_kind_of_request_is_a_row() {
        let outcome = Outcome {
            parts: vec![
                Part::new("put", report(1..=100, &[])),
                Part::new("get", report(1..=300, &["no"])),
                Part::new("none", report([], &[])),
            ],
            ..Outcome::default()
        };
        let text = text(&outcome);
        let row = |name: &str| text.lines().find(|line| line.starts_with(name));
        assert!(
            row("put ").is_some_and(|row| row.contains(" 50 ")),
            "{text}"
        );
        assert!(
            row("get ").is_some_and(|row| row.contains(" 300 ")),
            "{text}"
        );
        assert!(
            row("none ").is_none() && text.contains("get: 1 failed: no"),
            "{text}"
        );
    }
}
