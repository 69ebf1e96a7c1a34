//! The directory of a local cluster: the member list, and the members' data and logs.
//!
//! The first `up` writes the member list to `cluster.json`. Later runs reuse it, because each member's data contains
//! the ports of its peers. The running `up` holds a lock on the directory, so files left by a killed `up` are never
//! mistaken for a running cluster.

use std::fs::{DirBuilder, File};
use std::net::TcpListener;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use kv_client::Config;
use kv_cmdline::Failure;
use kv_net::{Dialer, tls};
use serde::{Deserialize, Serialize};

/// Client ports of the members. Each peer port is one higher. The first three are those of etcd's example cluster.
/// All are below 32768: Linux assigns higher ports to outgoing connections, which would block a member's start.
const CLIENT_PORTS: [u16; 7] = [2379, 22379, 32379, 12379, 13379, 14379, 15379];

pub(crate) const MAX_MEMBERS: i64 = CLIENT_PORTS.len() as i64;

/// The smallest cluster that tolerates the failure of a member.
const DEFAULT_MEMBERS: u16 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) client_port: u16,
    pub(crate) peer_port: u16,
    /// The absolute path of the cluster key, if the cluster uses TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_key_file: Option<String>,
}

impl Member {
    /// Assigns names and ports to the members of a new cluster: etcd's ports, or consecutive ones from `--base-port`.
    fn plan(options: &Options) -> Result<Vec<Member>, String> {
        let count = options.members.unwrap_or(DEFAULT_MEMBERS);
        let member = |at: u16| {
            let client_port = match options.base_port {
                None => CLIENT_PORTS[usize::from(at)],
                Some(base) => base.checked_add(2 * at)?,
            };
            Some(Member {
                name: format!("infra{}", at + 1),
                client_port,
                peer_port: client_port.checked_add(1)?,
                cluster_key_file: options.cluster_key_file.clone(),
            })
        };

        let members: Option<Vec<Member>> = (0..count).map(member).collect();
        members.ok_or_else(|| {
            format!(
                "--base-port is too high: the cluster needs {} ports from there",
                2 * count
            )
        })
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    pub(crate) fn client_url(&self) -> String {
        format!("{}://{}", self.scheme(), self.endpoint())
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("{}://127.0.0.1:{}", self.scheme(), self.peer_port)
    }

    fn scheme(&self) -> &'static str {
        match self.cluster_key_file {
            Some(_) => "https",
            None => "http",
        }
    }

    /// Returns the settings of a client of this member.
    pub(crate) fn client_config(&self) -> Config {
        let key = self.cluster_key_file.as_deref().unwrap_or_default();
        let mut config = Config::new([self.client_url()]);
        config.dialer = Dialer::new(tls::Options {
            cluster_key: tls::Issuance::for_command(key, false),
            ..tls::Options::default()
        });
        config
    }
}

/// The command line options that describe the local cluster. For an option that is `None`, an existing cluster keeps
/// its value.
pub(crate) struct Options {
    pub(crate) members: Option<u16>,
    pub(crate) base_port: Option<u16>,
    pub(crate) cluster_key_file: Option<String>,
    pub(crate) fresh: bool,
}

impl Options {
    fn is_met_by(&self, members: &[Member]) -> bool {
        let count = self.members.map(usize::from);
        count.is_none_or(|count| count == members.len())
            && self
                .base_port
                .is_none_or(|port| port == members[0].client_port)
    }
}

/// The cluster directory, locked by this process.
pub(crate) struct ClusterDir {
    path: PathBuf,
    /// The open directory, which holds the lock until it is closed.
    pub(crate) dir: File,
}

impl ClusterDir {
    /// Creates the directory if needed, and locks it. Fails if another process runs a cluster in it.
    pub(crate) fn lock(path: &Path) -> Result<ClusterDir, Failure> {
        let named = |error: io::Error| Failure::from(error).context(path.display());
        let mut builder = DirBuilder::new();
        let made = builder.recursive(true).mode(0o700).create(path);
        let dir = made.and_then(|()| File::open(path)).map_err(named)?;

        if dir.try_lock().is_err() {
            return Err(format!(
                "the cluster in {} is already running; see `kv local status`",
                path.display()
            )
            .into());
        }
        Ok(ClusterDir {
            path: path.to_path_buf(),
            dir,
        })
    }

    /// Returns the existing members, or creates a new member list. Removes old data only after the ports were checked.
    pub(crate) fn resolve_members(&self, options: &Options) -> Result<Vec<Member>, Failure> {
        let mut known = known(&self.path)?;
        if self.has_data(&known) && !options.fresh {
            if !options.is_met_by(&known) {
                return Err(format!(
                    "{} has a cluster with --members={} and first port {}; use the same values, or another --dir. --fresh deletes its data",
                    self.path.display(),
                    known.len(),
                    known[0].client_port
                ).into());
            }
            if let Some(key) = &options.cluster_key_file {
                // The data has the peer URLs with their scheme.
                if known[0].cluster_key_file.is_none() {
                    return Err(format!(
                        "{} has a cluster without TLS; start it without the cluster key, or use another --dir",
                        self.path.display()
                    ).into());
                }
                for member in &mut known {
                    member.cluster_key_file = Some(key.clone());
                }
            }
            check_ports(&known)?;
            return Ok(known);
        }

        let members = Member::plan(options)?;
        check_ports(&members)?;
        self.replace(&known, &members)
            .map_err(|error| Failure::from(error).context(self.path.display()))?;
        Ok(members)
    }

    /// Returns true if any of the members has a data directory.
    pub(crate) fn has_data(&self, members: &[Member]) -> bool {
        members.iter().any(|member| self.data_dir(member).exists())
    }

    fn replace(&self, old: &[Member], new: &[Member]) -> io::Result<()> {
        for member in old {
            ignore_not_found(fs::remove_dir_all(self.data_dir(member)))?;
            ignore_not_found(fs::remove_file(self.log(member)))?;
        }
        if self.has_data(new) {
            return Err(io::Error::other(
                "it has data of another cluster; use another --dir",
            ));
        }

        // Replace the file atomically.
        let draft = self.path.join("cluster.json.new");
        fs::write(&draft, serde_json::to_vec(new)?)?;
        fs::rename(&draft, self.path.join("cluster.json"))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn data_dir(&self, member: &Member) -> PathBuf {
        self.path.join(format!("{}.etcd", member.name))
    }

    pub(crate) fn log(&self, member: &Member) -> PathBuf {
        self.path.join(format!("{}.log", member.name))
    }
}

/// Reads the members from `cluster.json`. Returns an empty list if the file does not exist.
pub(crate) fn known(dir: &Path) -> Result<Vec<Member>, Failure> {
    let note = dir.join("cluster.json");
    match fs::read(&note) {
        Ok(text) => serde_json::from_slice(&text)
            .map_err(|error| format!("{}: {error}", note.display()).into()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(Failure::from(error).context(note.display())),
    }
}

/// Treats "not found" as a successful removal.
fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Fails if a port is in use. Waits up to a second, because members that were just killed need time to release theirs.
fn check_ports(members: &[Member]) -> Result<(), String> {
    let free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let deadline = Instant::now() + Duration::from_secs(1);
    for port in members.iter().flat_map(|m| [m.client_port, m.peer_port]) {
        while !free(port) {
            if Instant::now() > deadline {
                return Err(format!(
                    "port {port} is in use by another program; stop that program, or use other ports with --base-port"
                ));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(())
}
