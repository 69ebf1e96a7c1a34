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
use kv_ctl::Context;
use kv_doctor::Cluster;
use kv_server::flags;
use kv_server::flags::{Refusal, Request};
use kv_text::{human_size, quote_for_shell as quote};
use serde_json::json;

/// The releases of etcd whose files kv reads.
const RELEASES: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];

/// Stands for the data directory of a member whose command line does not name it.
const NO_DIR: &str = "DATA_DIR_OF_ETCD";

/// Timeout for fetching the command line of a member.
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
        let cluster = Cluster::sample(&settings.config).await;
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
        }
        for (what, reason) in cluster
            .find_unsupported_certificates(&settings.config)
            .await
        {
            problems
                .push(format!("kv would reject {what}: {reason}.").replace(char::is_control, "?"));
        }
        if cluster.leader().is_none() {
            problems.push("The cluster has no leader; run `kv doctor`.".into());
        }
        if cluster
            .alarms
            .iter()
            .any(|alarm| alarm.alarm() != AlarmType::None)
        {
            problems.push(
                "An alarm is raised, and would also block writes to kv; run `kv doctor`.".into(),
            );
        }

        if problems.is_empty() {
            text += &next_steps(&members);
        } else {
            text += &format!("\nFix this first:\n  {}", problems.join("\n  "));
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
        if member.args.is_none() {
            text += "    It does not publish its flags, so they were not checked.\n";
        }
    }
    let lacks_dir = |member: &Member| member.flags().data_dir.is_empty();
    if members.iter().any(lacks_dir) {
        text += &format!("Replace {NO_DIR} with the member's data directory.\n");
    }
    text + "Then follow docs/guides/cluster-from-etcd.md.\n"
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
            Ok(_) => None,
            Err(Refusal::Syntax(reason) | Refusal::Stray(reason)) => {
                let reason = reason.text.lines().next().unwrap_or_default();
                Some(format!(
                    "kv rejects its command line: {}; restart etcd without it.",
                    reason.replace(char::is_control, "?")
                ))
            }
        }
    }

    /// Returns the member's flags, or the defaults if they are unknown.
    fn flags(&self) -> Box<flags::FlagValues> {
        match self.args.as_deref().map(flags::parse) {
            Some(Ok(Request::Run(values))) if values.config_file.is_empty() => values,
            _ => Box::default(),
        }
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
        assert!(text.contains("they were not checked"), "{text}");
        assert!(text.contains("Replace DATA_DIR_OF_ETCD"), "{text}");
        let text = next_steps(&[member("3.5.21", &["--data-dir", "/d", "--wal-dir=/w"])]);
        assert!(text.ends_with("  a:  kv adopt check /d --wal-dir=/w\nThen follow docs/guides/cluster-from-etcd.md.\n"), "{text}");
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
