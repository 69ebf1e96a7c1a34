//! Turns the flags into the question that `data/raft/admission/` answers: as which member does this process start?

use kv_interfaces::Fault;
use kv_net::Bound;
use kv_net::dns::resolve;
use kv_raft::admission::{self, Admission, Mode};
use kv_runtime::blocking::blocking;
use kv_storage::disk::RealDisk;

use super::options::{environment, raft_options};
use super::peer_port::RealPeerPort;
use super::{End, import};
use crate::config::Config;
use crate::discovery::{self, DiscoveryError};
use crate::tls::Tls;

/// Returns the options with which this member starts: from its own data, from the flags, or by joining the others.
pub(super) async fn identify(
    config: &Config,
    tls: &Tls,
    peer: &[Bound],
) -> Result<kv_raft::Options, End> {
    let blank = kv_raft::is_blank(&RealDisk, &config.data_dir, config.wal_dir.as_deref())?;
    let found = if blank {
        match discovery::complete(config, true).await {
            Err(DiscoveryError::Full(members)) if config.discovery_fallback == "proxy" => {
                return Err(End::Proxy(members));
            }
            found => found.map_err(DiscoveryError::into_fault)?,
        }
    } else {
        None
    };
    let config = found.as_ref().unwrap_or(config);

    let mode = match config {
        _ if config.init => Mode::Init,
        _ if !config.join.is_empty() => Mode::Join,
        // Discovery lists the founders only once. Later, a member with an empty log waits for the other founders.
        _ if config.existing || !blank && config.discovery.is_some() => Mode::Existing,
        _ => Mode::New,
    };

    let initial = kv_raft::InitialFlags {
        name: config.name.clone(),
        cluster: config.initial_cluster.clone(),
        token: config.token.clone(),
        state: match mode {
            Mode::New => kv_raft::InitialState::New,
            _ => kv_raft::InitialState::Existing(None),
        },
        advertise_peer_urls: config.advertise_peer.clone(),
    };
    let mut options = raft_options(config, initial);
    if !blank && config.force_new_cluster {
        return Ok(options);
    }

    let mut network = RealPeerPort::new(config, tls);
    network.sockets = peer;
    if blank && config.join.is_empty() {
        let known = config.clone();
        let members = blocking(move || known.bootstrap_members(&resolve)).await;
        network.listed = Some(members.map_err(Fault::Misconfigured)?);
    }

    let admission = Admission {
        mode,
        options: &options,
        environment: &environment(tls),
        port: &network,
        wait_for_disk: config.wait_for_disk,
        init_command: &format!("{} --init", own_command()),
    };
    options.initial.state = admission.identify().await?;
    Ok(options)
}

/// `--init`: creates the cluster. It binds no address, so the member of this machine may already run and wait.
pub(super) async fn initialize(config: &Config) -> Result<(), End> {
    if import::dirs(config).awaits_import() {
        let reason = "--init: the data directory has etcd's data; start this member without --init";
        return Err(Fault::WrongFiles(reason.into()).into());
    }

    let tls = Tls::new(config).map_err(Fault::Misconfigured)?;
    let options = identify(config, &tls, &[]).await?;
    let own = admission::initialize(options, environment(&tls)).await?;

    let id = own.cluster_id;
    let dir = config.data_dir.display();
    kv_cmdline::show(&format!(
        "Created cluster {id:x} in {dir}. Now start all members without --init.\n"
    ));
    Ok(())
}

/// Returns the command line of this process, for a suggestion that adds a flag to it.
pub(super) fn own_command() -> String {
    let words = kv_text::secrets::redact_arguments(std::env::args());
    Vec::from_iter(words.iter().map(|word| kv_text::quote_for_shell(word))).join(" ")
}
