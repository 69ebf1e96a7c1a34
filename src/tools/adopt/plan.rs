//! `adopt plan`: prints the steps that move a running etcd cluster to kv. It changes nothing.
//!
//! etcd publishes its command line at `/debug/vars`. That shows how it was installed, where its data is, and whether kv
//! accepts its flags. Everything that a server sends is quoted, because the operator pastes the commands into a shell.

use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;

use kv_api::etcdserverpb::AlarmType;
use kv_base::text::human_size;
use kv_base::text::quote_for_shell as quote;
use kv_cli::failure::Exit;
use kv_cli::failure::Failure;
use kv_client::Config;
use kv_ctl::context::Context;
use kv_ctl::doctor::Cluster;
use kv_ctl::flags::Globals;
use kv_server::flags;
use kv_server::flags::Refusal;
use kv_server::flags::Request;

/// The releases of etcd whose files kv reads.
const RELEASES: [&str; 4] = ["3.4.", "3.5.", "3.6.", "3.7."];

/// kubeadm keeps the certificates of etcd in this directory.
const KUBEADM_CERTIFICATES: &str = "/etc/kubernetes/pki/etcd/";
const KUBEADM_MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";

const NO_IMAGE: &str = "REGISTRY/kv:TAG";
const NO_DIR: &str = "DATA_DIR_OF_ETCD";
const NO_FLAGS: &str = "FLAGS_OF_ETCD";

/// Placeholders for unknown values in the commands that `adopt plan` prints, each with its explanation.
const PLACEHOLDERS: [(&str, &str); 3] = [
    (NO_IMAGE, "kv's image, or pass --image"),
    (
        NO_DIR,
        "the path in --data-dir, in ETCD_DATA_DIR or\nin the configuration file",
    ),
    (
        NO_FLAGS,
        "the member's flags. It does not publish them, so\nkv has not checked them, and cannot detect kubeadm",
    ),
];

/// Timeout for fetching the command line of a member.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Print the steps that move a running etcd cluster to kv
///
/// It checks the members, their versions, flags and peer certificates, and changes nothing. The steps replace etcd on
/// the same machines, and interrupt clients during the import. The exit code is 1 if a problem must be fixed first.
#[derive(Debug, Args)]
#[command(override_usage = "plan [options]")]
pub struct Plan {
    /// How etcd runs: kubeadm, systemd or container; `auto` detects kubeadm, and otherwise assumes systemd
    #[arg(long, value_name = "string", default_value = "auto", value_parser = ["auto", "kubeadm", "systemd", "container"])]
    installation: String,

    /// Name of etcd's systemd unit or container
    #[arg(long, value_name = "string", default_value = "etcd")]
    service: String,

    /// Container image of kv; for kubeadm, its tag must start with the version of etcd
    #[arg(long, value_name = "string", default_value = NO_IMAGE)]
    image: String,
}

/// One member of the etcd cluster.
#[derive(Debug, Default)]
struct Member {
    name: String,
    peer_url: String,
    is_leader: bool,
    /// A client URL at which the member answered, its version, and the size of its database in bytes.
    status: Option<(String, String, u64)>,
    /// The arguments after the program name, if the member publishes them.
    args: Option<Vec<String>>,
}

/// The shell commands of the migration that depend on how etcd is installed.
struct Commands<'a> {
    prepare: PerMember<'a>,
    stop: String,
    start: String,
    /// The commands that replace kv with etcd again. They are valid only before kv has accepted writes.
    undo: String,
    note: &'static str,
}

/// Returns the commands for one member. Each runs only if the previous one has succeeded.
type PerMember<'a> = Box<dyn Fn(&Member) -> Vec<String> + 'a>;

impl Plan {
    pub async fn run(self, context: &mut Context) -> Result<(), Failure> {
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
            return context.line(
                "This cluster already runs kv. To return to etcd, see `kv utl export --help`.",
            );
        }
        let members = members(&cluster, &settings.config).await;
        let mut text = format!("{}\n", cluster.summary().replace(char::is_control, "?"));
        let mut problems = Vec::new();
        for member in &members {
            text += &match &member.status {
                Some((_, version, size)) => format!(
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
                    .map(|it| format!("{}: {it}", quote(&member.name))),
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
            .any(|it| it.alarm() != AlarmType::None)
        {
            problems.push(
                "An alarm is raised, and would also block writes to kv; run `kv doctor`.".into(),
            );
        }
        if !problems.is_empty() {
            context.line(format_args!(
                "{text}\nFix this first:\n  {}",
                problems.join("\n  ")
            ))?;
            return Err(Failure::reported(Exit::Error));
        }
        text += &self.steps(&members, &credentials(&settings.globals));
        context.write(text.as_bytes())
    }

    /// Returns the numbered steps. `credentials` are the flags for client commands.
    fn steps(&self, members: &[Member], credentials: &str) -> String {
        let mut args = members.iter().flat_map(|it| it.args.iter().flatten());
        let (installation, commands) = match &self.installation[..] {
            "kubeadm" => ("kubeadm", self.kubeadm()),
            "container" => ("containers", self.container()),
            "systemd" => ("systemd", self.systemd()),
            _ if args.any(|it| it.contains(KUBEADM_CERTIFICATES)) => ("kubeadm", self.kubeadm()),
            _ => ("systemd (assumed; see --installation)", self.systemd()),
        };
        let mut urls = members.iter().filter_map(|it| Some(&it.status.as_ref()?.0));
        let url = quote(urls.next().map_or("", |it| it));
        let client = format!("--endpoints={url}{credentials}");
        let mut steps = String::new();
        let mut section = |title: &str, commands: &str| {
            steps += &format!("\n{title}\n");
            steps.extend(commands.lines().map(|line| format!("     {line}\n")));
        };
        section(
            "1. Save a snapshot.",
            &format!("kv snapshot save before-kv.db {client}"),
        );
        section(
            "2. On each machine: install /usr/local/bin/kv, check the data, and prepare.",
            "",
        );
        for member in members {
            let prepare = (commands.prepare)(member).join(" &&\n");
            section(&format!("   On {}:", member.title()), &prepare);
        }
        let has_tls = |it: &Member| it.peer_url.contains("https:");
        if client.contains("https:") || client.contains(" --cert=") || members.iter().any(has_tls) {
            section(
                "   kv rejects some certificates that etcd accepts. Check the certificate of\n   \
                 each client, and any --peer-client-cert-file:",
                "kv adopt check CERT_FILE --key=KEY_FILE --cacert=CA_FILE",
            );
        }
        let leader = members.iter().find(|it| it.is_leader);
        let leader = leader.map_or(String::new(), |it| format!(", now {},", quote(&it.name)));
        let stop = format!(
            "3. Stop etcd on all machines. etcd and kv cannot be members of one cluster.\n   \
             Stop the leader{leader} last, or it waits seven seconds for a successor."
        );
        section(&stop, &commands.stop);
        section(
            "4. Start kv on all machines. It serves when a majority has imported its data.",
            &commands.start,
        );
        section(
            "5. Check that all members answer and have the same data.",
            &format!("kv doctor {client}"),
        );
        section(
            "Only if kv has never run on a majority, return to etcd's old files:",
            &commands.undo,
        );
        section(
            "Otherwise kv may have accepted writes, which those files lack. Repair the\n\
             member that fails, or return to etcd with an export:",
            "kv utl export --help",
        );
        let placeholders = PLACEHOLDERS.iter().filter(|(name, _)| steps.contains(name));
        let placeholders: String = placeholders
            .map(|(name, text)| format!("Replace {name} with {text}.\n"))
            .collect();
        format!(
            "\nSteps for {installation}.\nRun them as root. Only steps 3 and 4 interrupt clients.\n{}\n{placeholders}{steps}",
            commands.note
        )
    }

    fn kubeadm(&self) -> Commands<'_> {
        let old = "/etc/kubernetes/etcd-before-kv.yaml";
        let new = "/etc/kubernetes/kv.yaml";
        let prepare = move |member: &Member| {
            let image = quote(&self.image);
            let script = quote(&format!("s|image: .*|image: {}|", self.image));
            vec![
                format!("kv {}", member.check()),
                format!("{{ crictl inspecti -q {image} >/dev/null || crictl pull {image}; }}"),
                format!("sed {script} {KUBEADM_MANIFEST} >{new}"),
            ]
        };
        let wait = "while crictl ps -q --name '^etcd$' | grep -q .; do sleep 0.2; done";
        Commands {
            prepare: Box::new(prepare),
            stop: format!("mv {KUBEADM_MANIFEST} {old}\n{wait}"),
            start: format!("mv {new} {KUBEADM_MANIFEST}"),
            undo: format!("mv {old} {KUBEADM_MANIFEST}"),
            note: "Afterwards, always pass --etcd-upgrade=false to `kubeadm upgrade`. Otherwise it\n\
                   would start etcd on its old files.",
        }
    }

    fn systemd(&self) -> Commands<'_> {
        let unit = format!("{}.service", self.service.trim_end_matches(".service"));
        let dir = format!("/etc/systemd/system/{unit}.d");
        let (unit, file) = (quote(&unit), quote(&format!("{dir}/kv.conf")));
        let prepared = quote(&format!("{dir}/kv.conf.new"));
        // Without --no-block, `systemctl restart` would wait until a majority of the members runs.
        let restart = format!("systemctl daemon-reload\nsystemctl restart --no-block {unit}");
        let start = format!("mv {prepared} {file}\n{restart}");
        let prepare = move |member: &Member| {
            let flags = member.flags(quote_for_systemd);
            let command = format!("ExecStart=/usr/local/bin/kv server{flags}");
            // systemd's default start timeout of 90 s would interrupt a long import.
            let lines = [
                "[Service]",
                "TimeoutStartSec=infinity",
                "ExecStart=",
                &command,
            ];
            vec![
                format!("kv {}", member.check()),
                format!("mkdir -p {}", quote(&dir)),
                format!("printf '%s\\n' {} >{prepared}", lines.map(quote).join(" ")),
            ]
        };
        Commands {
            prepare: Box::new(prepare),
            stop: format!("systemctl stop {unit}"),
            start,
            undo: format!("rm {file}\n{restart}"),
            note: "The unit keeps its user and its ETCD_ variables. Its flags move to kv.conf.",
        }
    }

    fn container(&self) -> Commands<'_> {
        let old = quote(&self.service);
        let prepare = move |member: &Member| {
            let (old, image) = (quote(&self.service), quote(&self.image));
            let inspect = |template: &str| format!("docker inspect -f '{template}' {old}");
            let variables = inspect("{{range .Config.Env}}{{println .}}{{end}}");
            let network = inspect("{{.HostConfig.NetworkMode}}");
            vec![
                // Check the data from a new container: if it is not on a volume, kv would not see it, and would start
                // an empty cluster.
                format!(
                    "docker run --rm --volumes-from={old} --entrypoint=kv {image} {}",
                    member.check()
                ),
                format!("(umask 077; {variables} | sed -n '/^ETCD_/p' >kv.env)"),
                format!(
                    "docker create --name=kv --restart=unless-stopped --network=\"$({network})\" --volumes-from={old} \
                     --env-file=kv.env --entrypoint=etcd {image}{}",
                    member.flags(quote)
                ),
            ]
        };
        Commands {
            prepare: Box::new(prepare),
            stop: format!("docker update --restart=no {old}\ndocker stop {old}"),
            start: "docker start kv".into(),
            undo: format!(
                "docker rm -f kv\ndocker update --restart=unless-stopped {old}\ndocker start {old}"
            ),
            note: "The data must be on a volume, at the absolute path in --data-dir or\n\
                   ETCD_DATA_DIR. Add the --publish, --network-alias and --user options of etcd's\n\
                   container to `docker create`. With Compose, replace the `image:` line instead.",
        }
    }
}

impl Member {
    fn title(&self) -> String {
        format!("{} ({})", quote(&self.name), quote(&self.peer_url))
    }

    /// Returns the reason why this member cannot be migrated with the printed steps, if there is one.
    fn problem(&self) -> Option<String> {
        let Some((_, version, _)) = &self.status else {
            return Some(
                "it does not answer; start or remove it, or add its URL to --endpoints.".into(),
            );
        };
        if !RELEASES.iter().any(|it| version.starts_with(it)) {
            return Some(
                "kv reads the files of etcd 3.4 to 3.7; change to one of these versions.".into(),
            );
        }
        match flags::parse(self.args.as_deref()?) {
            Ok(Request::Run(values)) if values.bool("force-new-cluster") => {
                Some("a restart would remove the other members; remove --force-new-cluster.".into())
            }
            Ok(Request::Run(values))
                if values.is_explicit("enable-v2") && values.bool("enable-v2") =>
            {
                Some(
                    "the keys of the v2 API are not imported; restart etcd without --enable-v2."
                        .into(),
                )
            }
            Ok(_) => None,
            Err(Refusal::Syntax(reason) | Refusal::Stray(reason)) => {
                let reason = reason.lines().next().unwrap_or_default();
                Some(format!(
                    "kv rejects its command line: {}; restart etcd without it.",
                    reason.replace(char::is_control, "?")
                ))
            }
        }
    }

    /// Returns the arguments of `kv` that check the member's data.
    fn check(&self) -> String {
        let path = |flag| match flags::parse(self.args.as_deref()?) {
            Ok(Request::Run(values)) if values.text("config-file").is_empty() => {
                Some(values.text(flag))
                    .filter(|it| !it.is_empty())
                    .map(quote)
            }
            _ => None,
        };
        let wal = path("wal-dir").map_or(String::new(), |dir| format!(" --wal-dir={dir}"));
        let dir = path("data-dir").unwrap_or_else(|| NO_DIR.into());
        format!("adopt check {dir}{wal}")
    }

    /// Returns the member's flags, each after a space.
    fn flags(&self, quote: fn(&str) -> String) -> String {
        match &self.args {
            Some(args) => args.iter().map(|it| format!(" {}", quote(it))).collect(),
            None => format!(" {NO_FLAGS}"),
        }
    }
}

async fn members(cluster: &Cluster, config: &Config) -> Vec<Member> {
    let inspected = cluster.members.iter().map(async |member| {
        let mut found = Member {
            name: cluster.name(member.id),
            peer_url: member.peer_ur_ls.join(","),
            is_leader: cluster.leader() == Some(member.id),
            ..Member::default()
        };
        if let Some((node, status)) = cluster
            .alive()
            .find(|(node, _)| node.id() == Some(member.id))
        {
            found.status = Some((
                node.endpoint.clone(),
                status.version.clone(),
                status.db_size.max(0) as u64,
            ));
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

/// Returns the flags with which this command connects, without the password.
fn credentials(globals: &Globals) -> String {
    let user = globals.user.split(':').next().unwrap_or_default();
    let flags = [
        ("cacert", &globals.cacert[..]),
        ("cert", &globals.cert),
        ("key", &globals.key),
        ("user", user),
    ];
    let given = flags.into_iter().filter(|(_, value)| !value.is_empty());
    let mut text: String = given
        .map(|(name, value)| format!(" --{name}={}", quote(value)))
        .collect();
    if globals.insecure_skip_tls_verify {
        text += " --insecure-skip-tls-verify";
    }
    text
}

/// Quotes a word for `ExecStart=`, which also expands `%` and `$`.
fn quote_for_systemd(word: &str) -> String {
    if quote(word) == word {
        return word.into();
    }
    let escaped = word.replace('\\', r"\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('%', "%%").replace('$', "$$"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(version: &str, args: &[&str]) -> Member {
        Member {
            name: "a".into(),
            peer_url: "https://10.0.0.1:2380".into(),
            is_leader: true,
            status: Some(("https://10.0.0.1:2379".into(), version.into(), 0)),
            args: Some(args.iter().map(|it| it.to_string()).collect()),
        }
    }

    fn steps(args: &[&str]) -> String {
        let plan = Plan {
            installation: "auto".into(),
            service: "etcd".into(),
            image: "kv:1".into(),
        };
        plan.steps(&[member("3.5.21", args)], "")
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
    fn kubeadm_is_detected_by_its_certificates() {
        let text = steps(&[
            "--data-dir",
            "/var/lib/etcd",
            "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
        ]);
        assert!(
            text.contains("     kv adopt check /var/lib/etcd &&\n"),
            "{text}"
        );
        assert!(
            text.contains("sed 's|image: .*|image: kv:1|' /etc/kubernetes/manifests/etcd.yaml"),
            "{text}"
        );
    }

    #[test]
    fn placeholders_are_explained_before_the_first_step() {
        let plan = Plan {
            installation: "container".into(),
            service: "etcd".into(),
            image: NO_IMAGE.into(),
        };
        let text = plan.steps(&[Member::default()], "");
        let (introduction, _) = text.split_once("1. Save").expect("a first step");
        for (name, _) in PLACEHOLDERS {
            assert!(introduction.contains(name), "{text}");
        }
        assert!(!steps(&["--data-dir=/d"]).contains("Replace"));
    }

    #[test]
    fn text_from_a_server_cannot_become_a_command() {
        let text = steps(&["--data-dir=/d'; reboot\n$(reboot) 5%"]);
        assert!(
            text.contains(r"kv adopt check '/d'\''; reboot?$(reboot) 5%'"),
            "{text}"
        );
        assert!(
            text.contains(r#"server "--data-dir=/d'\''; reboot?$$(reboot) 5%%"' >"#),
            "{text}"
        );
    }
}
