//! `adopt plan`: checks that a running etcd cluster can move to kv. It changes nothing.
//!
//! etcd publishes its command line at `/debug/vars`. That shows where its data is, and whether kv accepts its flags.
//! Everything that a server sends is quoted, because the operator pastes the commands into a shell.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use kv_api::etcdserverpb::AlarmType;
use kv_client::Config;
use kv_cmdline::Failure;
use kv_context::Context;
use kv_doctor::Cluster;
use kv_net::tls::{self, Summary};
use kv_net::{Dialer, Url};
use kv_server::flags;
use kv_server::flags::{Request, UsageError};
use kv_text::{human_size, quote_for_shell as quote};
use serde_json::json;

use crate::check::{FULL_CHECK, without_ca};

/// The releases of etcd whose files kv reads.
const RELEASES: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];

/// Stands for the data directory of a member whose command line does not name it.
const NO_DIR: &str = "DATA_DIR_OF_ETCD";

/// Timeout for fetching the command line or a certificate of a member.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Check that a running etcd cluster can move to kv
///
/// It checks the members, their versions, flags and peer certificates, and changes nothing. It prints the command that
/// checks the data of each member. The exit code is 1 if a problem must be fixed first.
#[derive(Debug, Args)]
#[command(override_usage = "plan")]
pub(crate) struct Plan {}

/// One member of the etcd cluster.
#[derive(Debug, Default)]
struct Member {
    name: String,
    peer_url: String,
    /// The member's version and the size of its database in bytes, if it answered.
    status: Option<(String, u64)>,
    /// The arguments after the program name, if the member publishes them.
    args: Option<Vec<String>>,
    /// The peer URLs that have TLS.
    certificates: Vec<(Url, Certificate)>,
}

/// The result of fetching a peer certificate.
#[derive(Debug)]
enum Certificate {
    Fetched(Summary),
    Rejected(String),
    Unreachable,
}

impl Certificate {
    async fn fetch(dialer: &Dialer, url: &Url) -> Certificate {
        match tokio::time::timeout(TIMEOUT, dialer.inspect(&url.target())).await {
            Ok(Ok(summary)) => Certificate::Fetched(summary),
            Ok(Err(error)) => {
                tls::rejection(&error).map_or(Certificate::Unreachable, Certificate::Rejected)
            }
            Err(_) => Certificate::Unreachable,
        }
    }
}

impl Plan {
    pub(crate) async fn run(self, context: &mut Context) -> Result<(), Failure> {
        // Fail with the usual advice if the endpoints or the credentials are wrong.
        context
            .client()
            .await?
            .cluster()
            .list(Default::default())
            .await?;

        let settings = context.settings()?.clone();
        let cluster = Cluster::sample(&settings.config, None).await;
        cluster.require_members()?;
        if cluster.runs_kv() {
            let text =
                "This cluster already runs kv. To return to etcd, see `kv utl export --help`.";
            return print(text, &[], context);
        }

        let members = members(&cluster, &settings.config).await;
        let mut text = format!("{}\n", cluster.summary().replace(char::is_control, "?"));
        let mut problems = Vec::new();
        for member in &members {
            text += &match &member.status {
                Some((version, size)) => format!(
                    "  {}: etcd {}, {}\n",
                    member.title(),
                    quote(version),
                    human_size(*size)
                ),
                None => format!("  {}: no answer\n", member.title()),
            };
            problems.extend(
                member
                    .problem()
                    .map(|problem| format!("{}: {problem}", quote(&member.name))),
            );
            problems.extend(member.certificate_problems(members.len() > 1));
        }

        problems.extend(own_certificate_problem(&settings.config));
        let flags = context.connection_flags();
        if cluster.leader().is_none() {
            problems.push(format!(
                "The cluster has no leader; run `kv doctor{flags}`."
            ));
        }
        let mut alarms = cluster.alarms.iter();
        if alarms.any(|alarm| alarm.alarm() != AlarmType::None) {
            problems.push(format!(
                "An alarm is raised, and would also block writes to kv; run `kv doctor{flags}`."
            ));
        }

        if problems.is_empty() {
            text += &next_steps(&members);
        } else {
            text += &format!("\nFix this first:\n  {}\n", problems.join("\n  "));
            text += &not_checked(&members);
        }
        print(text.trim_end(), &problems, context)?;
        Failure::reported_if(!problems.is_empty())
    }
}

fn print(report: &str, problems: &[String], context: &Context) -> Result<(), Failure> {
    let json = json!({ "problems": problems, "report": report });
    context.reporter().result(report, json)
}

/// Returns the steps that depend on the cluster. The guide has all others.
fn next_steps(members: &[Member]) -> String {
    let mut text =
        "\nNo problem was found. Check the data of each member on its machine:\n".to_string();
    for member in members {
        text += &format!("  {}:  {}\n", quote(&member.name), member.check_command());
    }

    let lacks_dir = |member: &Member| member.flags().data_dir.is_empty();
    if members.iter().any(lacks_dir) {
        text += &format!("Replace {NO_DIR} with the member's data directory.\n");
    }
    text + "Then follow docs/guides/cluster-from-etcd.md.\n" + &not_checked(members) + "\n"
}

/// Returns the last line of the plan.
fn not_checked(members: &[Member]) -> String {
    let mut parts = Vec::new();
    for member in members {
        if member.known_flags().is_none() {
            parts.push(format!("the flags of {}", quote(&member.name)));
        }
        for (url, certificate) in &member.certificates {
            if matches!(certificate, Certificate::Unreachable) {
                parts.push(format!("the certificate at {}", quote(&url.to_string())));
            }
        }
    }

    parts.push("environment variables, configuration files, CA and key files, and the certificates of other clients".into());
    format!(
        "Not checked: {}. Check each certificate with {FULL_CHECK}.",
        parts.join(", ")
    )
}

fn own_certificate_problem(config: &Config) -> Option<String> {
    let (path, _) = config.dialer.certificate()?;
    let reason = without_ca(&Summary::read(&path).ok()?.objection?.text);
    Some(format!(
        "kv would reject the client certificate {path}: {reason}."
    ))
}

impl Member {
    fn title(&self) -> String {
        format!("{} ({})", quote(&self.name), quote(&self.peer_url))
    }

    /// Returns the reason why this member cannot be migrated, if there is one.
    fn problem(&self) -> Option<String> {
        let Some((version, _)) = &self.status else {
            return Some(
                "it does not answer; start or remove it, or add its URL to --endpoints.".into(),
            );
        };
        if !RELEASES.iter().any(|release| version.starts_with(release)) {
            return Some(
                "kv reads the files of etcd 3.4 to 3.7; change to one of these versions.".into(),
            );
        }

        match flags::parse(self.args.as_deref()?) {
            Ok(Request::Run(values)) if values.force_new_cluster => {
                Some("a restart would remove the other members; remove --force-new-cluster.".into())
            }
            Ok(Request::Run(values)) if values.explicit.enable_v2 && values.enable_v2 => Some(
                "the keys of the v2 API are not imported; restart etcd without --enable-v2.".into(),
            ),
            Ok(_) => {
                let reason = kv_server::Config::check_remote(&*self.known_flags()?)
                    .err()?
                    .text;
                Some(
                    format!("kv would not start with its flags: {reason}.")
                        .replace(char::is_control, "?"),
                )
            }
            Err(UsageError::Syntax(reason) | UsageError::Stray(reason)) => {
                let reason = reason.text.lines().next().unwrap_or_default();
                Some(format!(
                    "kv rejects its command line: {}; restart etcd without it.",
                    reason.replace(char::is_control, "?")
                ))
            }
        }
    }

    /// Returns a problem for each peer URL at which kv would reject the certificate. Its names and dates matter only if
    /// the member `has_peers`.
    fn certificate_problems(&self, has_peers: bool) -> Vec<String> {
        let problem = |(url, certificate): &(Url, Certificate)| {
            let reason = match certificate {
                Certificate::Unreachable => return None,
                Certificate::Rejected(reason) => reason.clone(),
                Certificate::Fetched(summary) => match &summary.objection {
                    Some(objection) => without_ca(&objection.text),
                    None if has_peers => self.check_as_peer(url, summary).err()?,
                    None => return None,
                },
            };

            let text = format!(
                "kv would reject the peer certificate of {} at {url}: {reason}.",
                self.name
            );
            Some(text.replace(char::is_control, "?"))
        };
        self.certificates.iter().filter_map(problem).collect()
    }

    /// Checks the names and the dates of a certificate, as the other members will.
    fn check_as_peer(&self, url: &Url, certificate: &Summary) -> Result<(), String> {
        // Members with `--peer-auto-tls` verify nothing. A variable can set that flag, so go by its certificate.
        if certificate.is_self_signed && certificate.issuer.starts_with("O=etcd") {
            return Ok(());
        }
        if !certificate.is_valid_now() {
            return Err(format!("it has expired or is not yet valid: {certificate}"));
        }

        let flags = self.flags();
        let expects_domain =
            !flags.discovery_srv.is_empty() && flags.peer_trusted_ca_file.is_empty();
        certificate.check_host(if expects_domain {
            &flags.discovery_srv
        } else {
            url.host()
        })
    }

    /// Returns the member's flags, unless it does not publish them or uses a configuration file.
    fn known_flags(&self) -> Option<Box<flags::FlagValues>> {
        match flags::parse(self.args.as_deref()?) {
            Ok(Request::Run(values)) if values.config_file.is_empty() => Some(values),
            _ => None,
        }
    }

    /// Returns the member's flags, or the defaults if they are unknown.
    fn flags(&self) -> Box<flags::FlagValues> {
        self.known_flags().unwrap_or_default()
    }

    /// Returns the command that checks the member's data.
    fn check_command(&self) -> String {
        let values = self.flags();
        let path = |text: &str| (!text.is_empty()).then(|| quote(text));
        let wal = path(&values.wal_dir).map_or(String::new(), |dir| format!(" --wal-dir={dir}"));
        let dir = path(&values.data_dir).unwrap_or_else(|| NO_DIR.into());
        format!("kv adopt check {dir}{wal}")
    }
}

async fn members(cluster: &Cluster, config: &Config) -> Vec<Member> {
    let inspected = cluster.members.iter().map(async |member| {
        let mut found = Member {
            name: cluster.name(member.id),
            peer_url: member.peer_urls.join(","),
            ..Member::default()
        };

        if let Some((node, status)) = cluster
            .alive()
            .find(|(node, _)| node.id() == Some(member.id))
        {
            found.status = Some((status.version.clone(), status.db_size.max(0) as u64));
            let page = config
                .endpoint(&node.endpoint)
                .http_get("/debug/vars", TIMEOUT)
                .await;
            found.args = page.ok().and_then(|page| arguments(&page.text()));
        }

        let urls = member.peer_urls.iter().flat_map(|url| Url::parse(url));
        for url in urls.filter(Url::is_secure) {
            let certificate = Certificate::fetch(&config.dialer, &url).await;
            found.certificates.push((url, certificate));
        }
        found
    });

    let mut members = join_all(inspected).await;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

/// Extracts the arguments from the page `/debug/vars`.
fn arguments(page: &str) -> Option<Vec<String>> {
    let mut page: serde_json::Value = serde_json::from_str(page).ok()?;
    let words: Vec<String> = serde_json::from_value(page.get_mut("cmdline")?.take()).ok()?;
    Some(words.get(1..)?.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(version: &str, args: &[&str]) -> Member {
        Member {
            name: "a".into(),
            peer_url: "https://10.0.0.1:2380".into(),
            status: Some((version.into(), 0)),
            args: Some(args.iter().map(|arg| arg.to_string()).collect()),
            certificates: Vec::new(),
        }
    }

    #[test]
    fn unsupported_versions_and_flags_are_problems() {
        let cases = [
            ("3.5.21", "--experimental-initial-corrupt-check=true", None),
            ("3.3.27", "--name=a", Some("3.4 to 3.7")),
            (
                "3.6.4",
                "--no-such-flag",
                Some("not defined: -no-such-flag"),
            ),
            (
                "3.6.4",
                "--force-new-cluster",
                Some("remove --force-new-cluster"),
            ),
            ("3.6.4", "--cipher-suites=TLS_AES_128_GCM_SHA256", None),
            ("3.6.4", "--cipher-suites=x", Some("would not start")),
            ("3.6.4", "--election-timeout=1", Some("would not start")),
            ("3.6.4", "--listen-client-urls=http://10.0.0.1:2379", None),
            ("3.4.13", "--enable-v2=true", Some("without --enable-v2")),
        ];
        for (version, flag, expected) in cases {
            let problem = member(version, &[flag]).problem();
            assert_eq!(problem.is_some(), expected.is_some(), "{flag}: {problem:?}");
            assert!(
                problem
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default()),
                "{flag}"
            );
        }
    }

    #[test]
    fn unknown_flags_and_directories_are_explained() {
        let text = next_steps(&[Member::default()]);
        assert!(text.contains("Not checked: the flags of"), "{text}");
        assert!(text.contains("--cacert=CA"), "{text}");
        assert!(text.contains("Replace DATA_DIR_OF_ETCD"), "{text}");
        let text = next_steps(&[member("3.5.21", &["--data-dir", "/d", "--wal-dir=/w"])]);
        assert!(text.contains("  a:  kv adopt check /d --wal-dir=/w\nThen follow docs/guides/cluster-from-etcd.md.\nNot checked: environment"), "{text}");
    }

    #[test]
    fn text_from_a_server_cannot_become_a_command() {
        let member = member("3.5.21", &["--data-dir=/d'; reboot\n$(reboot) 5%"]);
        assert_eq!(
            member.check_command(),
            r"kv adopt check '/d'\''; reboot?$(reboot) 5%'"
        );
    }
}
