//! Parses the Prometheus text that etcd and kv serve under `/metrics`.

/// The samples of one scrape.
#[derive(Clone, Debug, Default)]
pub struct Metrics(Vec<Sample>);

#[derive(Clone, Debug)]
struct Sample {
    name: String,
    labels: String,
    value: f64,
}

impl Metrics {
    /// Parses the text format. Lines that are not samples are skipped.
    pub fn parse(text: &str) -> Metrics {
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        Metrics(samples.filter_map(Sample::parse).collect())
    }

    /// Returns the sum over all labels, or `None` if the server does not have the metric.
    pub fn get(&self, name: &str) -> Option<f64> {
        let mut values = self.0.iter().filter(|sample| sample.name == name);
        let first = values.next()?.value;
        Some(first + values.map(|sample| sample.value).sum::<f64>())
    }

    /// Returns the metric's value for each value of `label`.
    pub fn by_label(&self, name: &str, label: &str) -> Vec<(String, f64)> {
        let values = self.0.iter().filter(|sample| sample.name == name);
        let labelled =
            values.map(|sample| (sample.label(label).unwrap_or_default().into(), sample.value));
        labelled.collect()
    }

    /// Like [`Metrics::by_label`], for several labels.
    pub fn by_labels<const N: usize>(
        &self,
        name: &str,
        labels: [&str; N],
    ) -> Vec<([String; N], f64)> {
        let values = self.0.iter().filter(|sample| sample.name == name);
        let labels =
            |sample: &Sample| labels.map(|label| sample.label(label).unwrap_or_default().into());
        values
            .map(|sample| (labels(sample), sample.value))
            .collect()
    }

    /// Returns kv's own version, such as `kv 0.1.0`. The status of a member has only the version of etcd's API.
    pub fn kv_version(&self) -> Option<String> {
        let (version, _) = self.by_label("kv_version", "version").pop()?;
        Some(format!("kv {version}"))
    }

    /// Like [`Metrics::kv_version`], with the version of the `api` and the format level.
    pub fn versions(&self, api: &str) -> Option<String> {
        let own = self.kv_version()?;
        let level = self.get("kv_format_level")?;
        Some(format!("{own} (API {api}, level {level})"))
    }

    /// Returns true if the name of any metric starts with `prefix`.
    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.0.iter().any(|sample| sample.name.starts_with(prefix))
    }

    /// Returns the upper bound and cumulative count of each histogram bucket, summed over the other labels.
    fn buckets(&self, name: &str) -> Vec<(f64, f64)> {
        let name = format!("{name}_bucket");
        let buckets = self.0.iter().filter(|sample| sample.name == name);
        let buckets = buckets.filter_map(|sample| {
            let bound = sample.label("le")?;
            let bound = if bound == "+Inf" {
                f64::INFINITY
            } else {
                bound.parse().ok()?
            };
            Some((bound, sample.value))
        });

        let mut sums: Vec<(f64, f64)> = Vec::new();
        for (bound, count) in buckets {
            match sums.iter_mut().find(|(known, _)| *known == bound) {
                Some((_, sum)) => *sum += count,
                None => sums.push((bound, count)),
            }
        }
        sums.sort_by(|a, b| a.0.total_cmp(&b.0));
        sums
    }

    /// Returns the upper bound of the bucket that holds the `share` quantile of the observations since `before`.
    /// Returns `None` if there are too few observations for a diagnosis.
    pub fn quantile(&self, name: &str, share: f64, before: &Metrics) -> Option<f64> {
        // The 99th percentile needs 20 observations, and the median needs 3.
        let enough = (0.2 / (1.0 - share)).round().max(3.0);
        self.quantile_of_at_least(enough, name, share, before)
    }

    /// Like [`Metrics::quantile`], but needs only `enough` observations. For display, one is enough.
    pub fn quantile_of_at_least(
        &self,
        enough: f64,
        name: &str,
        share: f64,
        before: &Metrics,
    ) -> Option<f64> {
        let old = before.buckets(name);
        let new = self.buckets(name).into_iter();
        let buckets: Vec<(f64, f64)> = new
            .map(|(bound, count)| {
                let old = old.iter().find(|(known, _)| *known == bound);
                (bound, count - old.map_or(0.0, |(_, count)| *count))
            })
            .collect();

        let all = buckets.last()?.1;
        if all < enough {
            return None;
        }
        let found = buckets.iter().find(|(_, count)| *count >= all * share);
        found.map(|(bound, _)| *bound)
    }
}

impl Sample {
    fn parse(line: &str) -> Option<Sample> {
        let (left, value) = line.rsplit_once(' ')?;
        let (name, labels) = left.split_once('{').unwrap_or((left, ""));
        Some(Sample {
            name: name.to_string(),
            labels: labels.trim_end_matches('}').to_string(),
            value: value.parse().ok()?,
        })
    }

    fn label(&self, name: &str) -> Option<&str> {
        let (_, rest) = self.labels.split_once(&format!("{name}=\""))?;
        rest.split('"').next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# TYPE a counter\na{to=\"1\"} 2\na{to=\"2\"} 3\nb 1.5e+09\n\
        h_bucket{le=\"0.1\"} 90\nh_bucket{le=\"1\"} 99\nh_bucket{le=\"+Inf\"} 100\nh_count 100\n";

    #[test]
    fn metrics_are_summed_over_their_labels() {
        let metrics = Metrics::parse(TEXT);
        assert_eq!(metrics.get("a"), Some(5.0));
        assert_eq!(metrics.get("b"), Some(1.5e9));
        assert_eq!(metrics.get("c"), None);
    }

    #[test]
    fn quantiles_cover_only_observations_since_the_previous_scrape() {
        let (now, none) = (Metrics::parse(TEXT), Metrics::default());
        assert_eq!(now.quantile("h", 0.5, &none), Some(0.1));
        assert_eq!(now.quantile("h", 0.99, &none), Some(1.0));
        assert_eq!(now.quantile("h", 0.5, &now), None);
    }
}
