//! The report in the format of etcd's `benchmark` tool.

use std::fmt::Write;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use kv_cmdline::Failure;
use kv_interfaces::Reason;
use kv_text::{format_duration, go};
use serde_json::{Value, json};

use super::Part;
use crate::recorder::Report;

const PERCENTILES: [f64; 8] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];
const BUCKETS: usize = 10;
const BAR: usize = 40;
const NANOS: f64 = 1e9;

/// Formats the whole report. With `sample`, it has a line for each second.
pub(crate) fn text(report: &Report, precise: bool, sample: bool) -> String {
    let mut out = String::new();
    if report.requests() > 0 {
        summary(report, &mut out, precise);
        histogram(report, &mut out, precise);
        distribution(report, &mut out, precise);
        if sample {
            seconds(report, &mut out);
        }
    }

    if !report.errors.is_empty() {
        out.push_str("\nError distribution:\n");
        for (message, count) in &report.errors {
            let _ = writeln!(out, "  [{count}]\t{message}");
        }
    }
    out
}

fn summary(report: &Report, out: &mut String, precise: bool) {
    let all = &report.latencies;
    let seconds = |nanos: f64| number(nanos / NANOS, precise);

    out.push_str("\nSummary:\n");
    let rows = [
        ("Total", number(report.elapsed.as_secs_f64(), precise)),
        ("Slowest", seconds(all.max() as f64)),
        ("Fastest", seconds(all.min() as f64)),
        ("Average", seconds(all.mean())),
        ("Stddev", seconds(all.stdev())),
    ];
    for (label, value) in rows {
        let _ = writeln!(out, "  {label}:\t{value} secs.");
    }
    let _ = writeln!(out, "  Requests/sec:\t{}", number(report.rate(), precise));
}

fn histogram(report: &Report, out: &mut String, precise: bool) {
    let all = &report.latencies;
    let (fastest, slowest) = (all.min(), all.max());
    let step = (slowest - fastest) as f64 / BUCKETS as f64;
    let bounds: Vec<u64> = (0..BUCKETS)
        .map(|n| fastest + (n as f64 * step) as u64)
        .chain([slowest])
        .collect();

    let mut counts = vec![0; bounds.len()];
    for bucket in all.iter_recorded() {
        let value = all.lowest_equivalent(bucket.value_iterated_to());
        let at = bounds.partition_point(|bound| *bound < value).min(BUCKETS);
        counts[at] += bucket.count_at_value();
    }

    let most = counts.iter().copied().max().unwrap_or(0).max(1);
    out.push_str("\nResponse time histogram:\n");
    for (bound, count) in bounds.iter().zip(counts) {
        let bar = "∎".repeat((count as usize * BAR) / most as usize);
        let bound = number(*bound as f64 / NANOS, precise);
        let _ = writeln!(out, "  {bound} [{count}]\t|{bar}");
    }
}

fn distribution(report: &Report, out: &mut String, precise: bool) {
    out.push_str("\nLatency distribution:\n");
    for percent in PERCENTILES {
        if let Some(value) = report.percentile(percent) {
            let value = number(value as f64 / NANOS, precise);
            let _ = writeln!(out, "  {percent}% in {value} secs.");
        }
    }
}

fn seconds(report: &Report, out: &mut String) {
    out.push_str("\nSample in one second (unix latency throughput):\n");
    out.push_str("UNIX-SECOND,MIN-LATENCY-MS,AVG-LATENCY-MS,MAX-LATENCY-MS,AVG-THROUGHPUT\n");
    let form = |nanos: u64| format_duration(Duration::from_nanos(nanos));
    for (second, part) in (report.began..).zip(&report.seconds) {
        let min = form(part.min);
        let mean = form(part.mean as u64);
        let max = form(part.max);
        let _ = writeln!(out, "{second},{min},{mean},{max},{}", part.requests);
    }
    out.push('\n');
}

fn number(value: f64, precise: bool) -> String {
    if precise {
        go::format_float(value)
    } else {
        format!("{value:.4}")
    }
}

/// Returns the perfdash file, with the fields in the same order as in etcd's tool.
fn perfdash(part: &Part) -> Value {
    let millis = |percent| {
        let nanos = part.report.percentile(percent).unwrap_or_default();
        let millis = (nanos as f64 / 100.0).round() / 10_000.0;
        // Write whole numbers without `.0`, as Go does.
        if millis.fract() == 0.0 {
            json!(millis as u64)
        } else {
            json!(millis)
        }
    };

    let item = json!({
        "data": {"Perc50": millis(50.0), "Perc90": millis(90.0), "Perc99": millis(99.0)},
        "labels": {"Operation": part.name.to_uppercase()},
        "unit": "ms",
    });
    json!({ "version": "v1", "dataItems": [item] })
}

/// Writes the file for `--report-perfdash`, and returns the message with its path.
pub(crate) fn save_for_perfdash(part: &Part) -> Result<String, Failure> {
    let page = serde_json::to_string_pretty(&perfdash(part)).map_err(|error| error.to_string())?;
    let dir = env::var("ARTIFACTS").ok().filter(|dir| !dir.is_empty());
    let dir = dir.unwrap_or_else(|| "_artifacts".into());
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ");
    let path = Path::new(&dir).join(format!("EtcdAPI_benchmark_{}_{now}.json", part.name));

    let refused = |error| Reason::open(path.display(), &error);
    fs::create_dir_all(&dir).map_err(refused)?;
    fs::write(&path, page).map_err(refused)?;
    Ok(format!(
        "Successfully created a JSON perf report at {}",
        path.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::tests::report;

    #[test]
    fn summary_rate_excludes_errors() {
        let text = text(&report(1..=100, &["no", "no", "never"]), false, false);
        assert!(
            text.starts_with("\nSummary:\n  Total:\t2.0000 secs.\n"),
            "{text}"
        );
        assert!(text.contains("  Requests/sec:\t50.0000\n"), "{text}");
        assert!(
            text.ends_with("\nError distribution:\n  [1]\tnever\n  [2]\tno\n"),
            "{text}"
        );
    }

    #[test]
    fn histogram_holds_every_request_once() {
        let text = text(&report(1..=1000, &[]), false, false);
        assert!(text.contains("  Slowest:\t1.0"), "{text}");
        let inside = |line: &str| Some(line.split_once('[')?.1.split_once(']')?.0.to_string());
        let counts = text.lines().filter_map(inside);
        let counted: u64 = counts
            .map(|count| count.parse::<u64>().expect("a count"))
            .sum();
        assert_eq!(counted, 1000, "{text}");
        assert!(
            text.contains("  0.0010 [1]\t"),
            "the fastest request has its own row: {text}"
        );
    }

    #[test]
    fn perfdash_gets_its_fields_in_order() {
        let page = perfdash(&Part::new("put", report([], &[])));
        let item = r#"{"data":{"Perc50":0,"Perc90":0,"Perc99":0},"labels":{"Operation":"PUT"},"unit":"ms"}"#;
        let wanted = format!(r#"{{"version":"v1","dataItems":[{item}]}}"#);
        assert_eq!(serde_json::to_string(&page).expect("JSON"), wanted);
    }

    #[test]
    fn report_without_successes_prints_only_errors() {
        assert_eq!(
            text(&report([], &["gone"]), false, true),
            "\nError distribution:\n  [1]\tgone\n"
        );
    }

    #[test]
    fn seconds_are_rows_under_their_unix_time() {
        let mut report = report([2, 4], &[]);
        report.began = 1_795_159_364;
        let text = text(&report, false, true);
        let (_, rows) = text.split_once("AVG-THROUGHPUT\n").expect("a table");
        let cells: Vec<&str> = rows.trim_end().split(',').collect();
        assert_eq!((cells[0], cells[4]), ("1795159364", "2"), "{rows}");
        assert!(cells[1].ends_with("ms") && rows.ends_with("\n\n"), "{rows}");
    }
}
