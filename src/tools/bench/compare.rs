//! `kv bench compare`: prints two runs side by side, and fails if the second one meets a `--fail-if` condition.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;

use clap::ArgAction;
use serde_json::Deserializer;
use serde_json::Value;

use super::report::Outcome;
use kv_base::text::table::Grid;
use kv_cli::failure::Failure;
use kv_cli::table;
use kv_cli::terminal::Terminal;
use kv_cli::voice;

/// The metric names that conditions can use.
const METRICS: [&str; 13] = [
    "rate", "mean", "p50", "p90", "p95", "p99", "p99.9", "p99.99", "max", "errors", "cpu",
    "memory", "sync",
];

/// Compare two runs that were saved with -w json
///
/// If a file has several runs, their medians are compared.
#[derive(clap::Args)]
#[command(override_usage = "compare A.json B.json", next_help_heading = voice::OWN)]
pub struct Compare {
    #[arg(value_name = "file")]
    files: Vec<OsString>,
    /// Fail if this condition holds: 'p99>+10%' for a change, 'max>50' for a value of the second run
    #[arg(long, action = ArgAction::Append)]
    fail_if: Vec<String>,
}

/// The metrics of each request type.
type Run = BTreeMap<String, BTreeMap<&'static str, f64>>;

/// A `--fail-if` condition.
#[derive(Debug, PartialEq)]
struct Condition {
    metric: &'static str,
    above: bool,
    limit: Limit,
}

#[derive(Debug, PartialEq)]
enum Limit {
    /// A limit on the change between the two runs, in percent of the first run's value.
    Percent(f64),
    Change(f64),
    Absolute(f64),
}

impl Condition {
    fn parse(text: &str) -> Result<Condition, Failure> {
        let wrong = || {
            Failure::error(format!(
                "invalid --fail-if {text:?}: expected one of {} with a limit, such as p99>+10%",
                METRICS.join(", ")
            ))
        };
        let at = text.find(['<', '>']).ok_or_else(wrong)?;
        let (name, limit) = (text[..at].trim(), text[at + 1..].trim());
        let metric = METRICS.into_iter().find(|metric| *metric == name);
        let is_change = limit.starts_with(['+', '-']);
        let (number, is_percent) = match limit.strip_suffix('%') {
            Some(number) => (number, true),
            None => (limit, false),
        };
        let number: f64 = number.trim().parse().map_err(|_| wrong())?;
        Ok(Condition {
            metric: metric.ok_or_else(wrong)?,
            above: text.as_bytes()[at] == b'>',
            limit: match (is_percent, is_change) {
                (true, _) => Limit::Percent(number),
                (false, true) => Limit::Change(number),
                (false, false) => Limit::Absolute(number),
            },
        })
    }

    fn holds(&self, before: f64, after: f64) -> bool {
        let (value, limit) = match self.limit {
            Limit::Percent(limit) => (percent(before, after), limit),
            Limit::Change(limit) => (after - before, limit),
            Limit::Absolute(limit) => (after, limit),
        };
        match self.above {
            true => value > limit,
            false => value < limit,
        }
    }
}

fn percent(before: f64, after: f64) -> f64 {
    match before == after {
        true => 0.0,
        false => (after - before) / before * 100.0,
    }
}

impl Compare {
    pub fn run(self) -> Result<Outcome, Failure> {
        let [first, second] = &self.files[..] else {
            return Err(Failure::args(
                "compare needs two files, written by `kv bench -w json`",
            ));
        };
        let conditions = self.fail_if.iter().map(|text| Condition::parse(text));
        let conditions: Vec<Condition> = conditions.collect::<Result<_, _>>()?;
        compare(&read(first)?, &read(second)?, &conditions, &self.fail_if)
    }
}

fn read(file: &OsString) -> Result<Run, Failure> {
    let name = file.display().to_string();
    let text = fs::read(file).map_err(|error| Failure::error(kv_cli::unreadable(&name, &error)))?;
    parse(&text).map_err(|reason| Failure::error(format!("{name}: {reason}")))
}

fn parse(text: &[u8]) -> Result<Run, String> {
    let mut all: BTreeMap<String, BTreeMap<&'static str, Vec<f64>>> = BTreeMap::new();
    for line in Deserializer::from_slice(text).into_iter::<Value>() {
        let line = line.map_err(|error| error.to_string())?;
        let name = line["name"].as_str();
        let name = name.ok_or("not a report of `kv bench -w json`")?;
        let metrics = all.entry(name.to_string()).or_default();
        for metric in METRICS {
            metrics
                .entry(metric)
                .or_default()
                .extend(find(&line, metric));
        }
    }
    let median = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied()
    };
    let medians = |metrics: BTreeMap<&'static str, Vec<f64>>| {
        let found = metrics.into_iter();
        found
            .filter_map(|(name, values)| Some((name, median(values)?)))
            .collect()
    };
    Ok(all
        .into_iter()
        .map(|(name, metrics)| (name, medians(metrics)))
        .collect())
}

/// Extracts a metric from one line of a JSON report.
fn find(line: &Value, metric: &str) -> Option<f64> {
    let members = || line["members"].as_array().into_iter().flatten();
    let sum = |name: &str| {
        let values = members().filter_map(|member| member[name].as_f64());
        values.reduce(|a, b| a + b)
    };
    match metric {
        "rate" => line["rate"].as_f64(),
        "errors" => {
            let counts = line["errors"].as_object()?.values();
            Some(counts.filter_map(Value::as_f64).sum())
        }
        // The average number of busy cores, summed over all members.
        "cpu" => Some(sum("cpu_seconds")? / line["seconds"].as_f64()?),
        "memory" => sum("memory_bytes"),
        "sync" => {
            let values = members().filter_map(|member| member["sync_ms"].as_f64());
            values.reduce(f64::max)
        }
        latency => line["latency_ms"][latency].as_f64(),
    }
}

/// The results of a comparison so far.
struct Comparison<'a> {
    conditions: &'a [Condition],
    /// The conditions as the user wrote them.
    words: &'a [String],
    rows: Vec<Vec<String>>,
    broken: Vec<String>,
    /// For each condition, whether the runs contain its metric.
    checked: Vec<bool>,
}

impl Comparison<'_> {
    /// Adds the row for one metric of one request type, and checks its conditions.
    fn add(&mut self, name: &str, metric: &str, before: Option<f64>, after: Option<f64>) {
        let Some(before) = before else {
            return;
        };
        if let Some(after) = after {
            let change = match percent(before, after) {
                change if change.is_finite() => format!("{change:+.1}%"),
                _ => String::new(),
            };
            let (before, after) = (number(before), number(after));
            let row = vec![name.to_string(), metric.into(), before, after, change];
            self.rows.push(row);
        }
        let conditions = self.conditions.iter().zip(self.words).enumerate();
        for (at, (condition, words)) in conditions.filter(|(_, (it, _))| it.metric == metric) {
            self.checked[at] = true;
            match after {
                Some(after) if condition.holds(before, after) => {
                    let (before, after) = (number(before), number(after));
                    let fault = format!("{words}: {name} changed from {before} to {after}");
                    self.broken.push(fault);
                }
                Some(_) => {}
                // The metric is missing. For example, a run without successful requests has no latency.
                None => {
                    let fault = format!("{words}: {name} has no such value in the second run");
                    self.broken.push(fault);
                }
            }
        }
    }
}

fn compare(
    first: &Run,
    second: &Run,
    conditions: &[Condition],
    words: &[String],
) -> Result<Outcome, Failure> {
    let mut found = Comparison {
        conditions,
        words,
        rows: Vec::new(),
        broken: Vec::new(),
        checked: vec![false; conditions.len()],
    };
    for (name, before) in first {
        let Some(after) = second.get(name) else {
            continue;
        };
        for metric in METRICS {
            let (before, after) = (before.get(metric), after.get(metric));
            found.add(name, metric, before.copied(), after.copied());
        }
    }
    let Comparison {
        rows,
        broken,
        checked,
        ..
    } = found;
    if rows.is_empty() {
        return Err(Failure::error(
            "the two files have no type of request in common",
        ));
    }
    if let Some(at) = checked.iter().position(|checked| !checked) {
        return Err(Failure::error(format!(
            "{}: the runs do not have this value",
            words[at]
        )));
    }
    let grid = Grid {
        heading: &["REQUESTS", "METRIC", "BEFORE", "AFTER", "CHANGE"],
        rows,
    };
    Ok(Outcome {
        remarks: table::draw(&grid, Terminal::output()) + "\n",
        is_ours: true,
        fault: (!broken.is_empty()).then(|| broken.join("\n")),
        ..Outcome::default()
    })
}

/// Formats a value with about four significant digits. Values from 1000 on have no decimals.
fn number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".into(),
        1000.0.. => format!("{value:.0}"),
        100.0..1000.0 => format!("{value:.1}"),
        1.0..100.0 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(lines: &[(&str, f64, f64)]) -> Run {
        let line = |(name, rate, p99): &(&str, f64, f64)| {
            format!(
                r#"{{"name":"{name}","rate":{rate},"seconds":2,"errors":{{"no":2,"never":1}},
                "latency_ms":{{"p99":{p99}}},"members":[{{"cpu_seconds":1.5}},{{"cpu_seconds":0.5}}]}}"#
            )
        };
        let text: String = lines.iter().map(line).collect();
        parse(text.as_bytes()).expect("good lines")
    }

    fn faults(after: f64, condition: &str) -> Option<String> {
        let words = [condition.to_string()];
        let conditions = [Condition::parse(condition).unwrap_or_else(|it| panic!("{it:?}"))];
        let (first, second) = (run(&[("put", 100.0, 2.0)]), run(&[("put", 90.0, after)]));
        let outcome = compare(&first, &second, &conditions, &words);
        outcome.unwrap_or_else(|it| panic!("{it:?}")).fault
    }

    #[test]
    fn conditions_test_changes_or_absolute_values() {
        let cases = [
            (2.1, "p99>+10%", false),
            (2.3, "p99>+10%", true),
            (2.3, "p99 > +1", false),
            (3.3, "p99>+1", true),
            (2.3, "p99>2.2", true),
            (2.3, "rate<-5%", true),
            (2.3, "rate<-15%", false),
            (2.3, "errors>3", false),
            (2.3, "cpu>0.9", true),
        ];
        for (after, condition, holds) in cases {
            assert_eq!(
                faults(after, condition).is_some(),
                holds,
                "{condition} at {after}"
            );
        }
        let fault = faults(2.5, "p99>+10%").expect("a fault");
        assert_eq!(fault, "p99>+10%: put changed from 2.00 to 2.50");
        for wrong in ["", "p99", "p98>1", "p99>x", "p99>+%"] {
            assert!(Condition::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn several_runs_are_compared_by_their_median() {
        let runs = run(&[
            ("put", 1.0, 9.0),
            ("get", 7.0, 1.0),
            ("put", 5.0, 2.0),
            ("put", 3.0, 3.0),
        ]);
        assert_eq!((runs["put"]["rate"], runs["put"]["p99"]), (3.0, 3.0));
        assert_eq!(runs["get"]["rate"], 7.0);
    }

    #[test]
    fn incomparable_runs_are_an_error() {
        let (put, get) = (run(&[("put", 1.0, 1.0)]), run(&[("get", 1.0, 1.0)]));
        assert!(compare(&put, &get, &[], &[]).is_err());
        let words = ["memory>1".to_string()];
        let conditions = [Condition::parse("memory>1").unwrap_or_else(|it| panic!("{it:?}"))];
        assert!(compare(&put, &put, &conditions, &words).is_err());
        assert!(parse(b"{\"a\":1}").is_err() && parse(b"Summary:").is_err());
    }
}
