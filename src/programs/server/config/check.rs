//! Validates combinations of flags, and collects warnings for the operator.

use kv_cmdline::Voice;
use kv_interfaces::{LocalCause, Reason};
use kv_net::Url;

use super::convert::BCRYPT_COSTS;
use super::defaults::DEFAULT_NAME;
use super::{FlagValues, host};

/// A larger `--quota-backend-bytes` causes a warning, as in etcd.
const MAX_QUOTA: i64 = 8 << 30;
/// A larger `--max-request-bytes` causes a warning, as in etcd.
const RECOMMENDED_MAX_REQUEST: usize = 10 << 20;

/// Rejects flags that contradict each other. The checks run in the same order as in etcd.
pub(crate) fn combinations(typed: &FlagValues) -> Result<(), Reason> {
    host::check(typed)?;
    addresses(typed)?;
    bootstrap(typed)?;
    timing(typed)?;
    // Only a member needs `--advertise-client-urls`. A v2 proxy does not.
    if typed.advertise_client.is_empty() && typed.proxy_mode == "off" {
        let text =
            "--advertise-client-urls is required when --listen-client-urls is set explicitly";
        return Err(Reason::new(LocalCause::NoAdvertisedUrl, text));
    }
    Ok(())
}

fn addresses(typed: &FlagValues) -> Result<(), String> {
    let listening = [
        &typed.listen_peer,
        &typed.listen_client,
        &typed.listen_client_http,
        &typed.listen_metrics,
    ];
    for url in listening.into_iter().flatten() {
        if !url.can_be_bound() {
            return Err(format!("expected IP in URL for binding ({url})"));
        }
    }

    let hostless = |url: &&Url| url.host().is_empty();
    if let Some(url) = typed.advertise_peer.iter().find(hostless) {
        return Err(format!(
            r#"--initial-advertise-peer-urls "{url}" must be "host:port" (unexpected empty host ({url}))"#
        ));
    }

    let unreachable = |url: &&Url| url.host().is_empty() && !url.is_unix();
    if let Some(url) = typed.advertise_client.iter().find(unreachable) {
        return Err(format!(
            r#"--advertise-client-urls "{url}" must be in the format "host:port", "unix:/path/to/socket" or "unixs:/path/to/socket" (unexpected empty host ({url}))"#
        ));
    }

    let serves_grpc = |url: &&Url| typed.listen_client.contains(url);
    if let Some(url) = typed.listen_client_http.iter().find(serves_grpc) {
        return Err(format!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
        ));
    }
    Ok(())
}

fn bootstrap(typed: &FlagValues) -> Result<(), String> {
    let endpoints = &typed.discovery_endpoints;
    let token = &typed.discovery_token;
    let sources = [
        !typed.initial_cluster.is_empty() && typed.explicit.initial_cluster,
        !typed.discovery_srv.is_empty(),
        !typed.discovery_url.is_empty(),
        !endpoints.is_empty(),
    ];
    if sources.iter().filter(|given| **given).count() > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"".into());
    }

    let may_init = !typed.join.is_empty() && !typed.force_new_cluster;
    if typed.init && !may_init {
        return Err("--init needs --join with the addresses of all members, and excludes --force-new-cluster".into());
    }
    if typed.raise_revision && !typed.force_new_cluster {
        return Err(
            "--raise-revision needs --force-new-cluster; after the recovery, remove both".into(),
        );
    }

    let restores = !typed.recover_from.is_empty();
    let recovers = typed.recover || restores;
    if recovers && typed.init {
        return Err("--recover and --recover-from exclude --init".into());
    }
    let may_restore = !typed.recover && typed.wal_dir.is_empty();
    if restores && !may_restore {
        return Err("--recover-from excludes --recover and --wal-dir; for a separate log, use kv utl snapshot restore".into());
    }

    if !typed.join.is_empty() {
        if sources.contains(&true) {
            return Err("--join cannot be combined with --initial-cluster or discovery, which create a cluster; remove one of them".into());
        }
        if typed.name == DEFAULT_NAME {
            return Err("--join needs --name or --host: give each member a name of its own, and a replacement the name of the dead member".into());
        }
    }

    if endpoints.is_empty() != token.is_empty() {
        return Err("both --discovery-token and --discovery-endpoints must be set".into());
    }
    if endpoints.iter().any(String::is_empty) {
        return Err("--discovery-endpoints must not contain empty endpoints".into());
    }
    Ok(())
}

fn timing(typed: &FlagValues) -> Result<(), String> {
    let heartbeat = typed.heartbeat.as_millis() as u64;
    let election = typed.election.as_millis() as u64;
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".into());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".into());
    }

    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > 50_000 {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than 50000ms"
        ));
    }
    Ok(())
}

/// Returns the warnings that etcd logs for every server with default flags.
pub(crate) fn default_warnings(typed: &FlagValues, voice: Voice) -> Vec<String> {
    texts_that_apply(&[
        (
            // Only the `etcd` program logs this warning: it is about Go's HTTP/2 server, and does not apply to kv.
            typed.listen_client_http.is_empty() && voice == Voice::Etcd,
            "Running http and grpc server on single port. This is not recommended for production.",
        ),
        (
            typed.name == DEFAULT_NAME,
            "it isn't recommended to use default name, please set a value for --name. Note that etcd might run into issue when multiple members have the same default name",
        ),
    ])
}

pub(crate) fn warnings(typed: &FlagValues) -> Vec<String> {
    let mut warnings = typed.renamed.clone();
    warnings.extend(texts_that_apply(&[
        (
            typed.explicit.max_snapshots,
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ),
        (
            typed.logger == "capnslog",
            "--logger=capnslog is removed in v3.5; using --logger=zap; for similar output, add --log-format=console",
        ),
        (
            typed.explicit.v2_deprecation,
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input.",
        ),
        (
            !BCRYPT_COSTS.contains(&typed.bcrypt_cost),
            "use default bcrypt cost instead of the invalid given cost",
        ),
        (
            typed.quota_backend_bytes > MAX_QUOTA,
            "quota exceeds the maximum value",
        ),
        (
            typed.max_request_bytes > RECOMMENDED_MAX_REQUEST,
            "exceeded recommended request limit",
        ),
        (
            typed.enable_pprof,
            "--enable-pprof has no effect, because there is no Go runtime; profile this process with `perf record --pid`",
        ),
        (
            typed.unsafe_no_fsync,
            "running with --unsafe-no-fsync: data is lost when the machine loses power",
        ),
    ]));
    warnings
}

/// Takes pairs of a condition and a warning, and returns the warnings whose condition is true.
fn texts_that_apply(texts: &[(bool, &str)]) -> Vec<String> {
    let texts_that_apply = texts.iter().filter(|(holds, _)| *holds);
    texts_that_apply.map(|(_, text)| text.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::super::tests::typed;

    fn refusal(line: &str) -> String {
        Config::check(&typed(line))
            .map_err(|reason| reason.text)
            .err()
            .unwrap_or_default()
    }

    #[test]
    fn invalid_combinations_are_rejected_with_etcd_messages() {
        let cases = [
            (
                "--heartbeat-interval=0",
                "--heartbeat-interval must be >0 (set to 0ms)",
            ),
            (
                "--election-timeout=0",
                "--election-timeout must be >0 (set to 0ms)",
            ),
            (
                "--election-timeout=100",
                "--election-timeout[100ms] should be at least as 5 times as --heartbeat-interval[100ms]",
            ),
            (
                "--election-timeout=60000",
                "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
            ),
            (
                "--listen-client-urls=http://127.0.0.1:1",
                "--advertise-client-urls is required when --listen-client-urls is set explicitly",
            ),
            (
                "--listen-client-urls=http://example.com:1 --advertise-client-urls=http://127.0.0.1:1",
                "expected IP in URL for binding (http://example.com:1)",
            ),
            (
                "--initial-cluster a=http://127.0.0.1:1 --discovery-srv example.invalid",
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
            ),
            (
                "--discovery-token abc",
                "both --discovery-token and --discovery-endpoints must be set",
            ),
            ("--auto-compaction-mode=", "undefined auto-compaction-mode"),
            (
                "--auto-compaction-mode=x",
                "unknown auto-compaction-mode \"x\"",
            ),
            (
                "--auto-compaction-retention=soon",
                "error parsing CompactionRetention: time: invalid duration \"soon\"",
            ),
            (
                "--auto-compaction-retention=-1",
                "error parsing CompactionRetention: time: missing unit in duration \"-1\"",
            ),
            (
                "--auto-compaction-retention=-1h",
                "error parsing CompactionRetention: time: negative duration \"-1h\"",
            ),
            (
                "--compact-hash-check-time=0",
                "--compact-hash-check-time must be >0 (set to 0s)",
            ),
            (
                "--feature-gates LeaseCheckpointPersist=true",
                "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
            ),
            (
                "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
                "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
            ),
            (
                "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
        ];
        for (line, message) in cases {
            assert_eq!(refusal(line), message, "{line}");
        }
    }
}
