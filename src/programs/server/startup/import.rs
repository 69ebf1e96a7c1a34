//! Starts a member on etcd's data directory. [`kv_etcd_files::import`] does the work.
//!
//! Assume that an operator or kubeadm tries kv on one member, and then returns to etcd. So etcd's files stay in place
//! until a majority runs kv. The member neither votes nor appends before that. When a write commits, etcd can therefore
//! no longer start on a majority.

use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use http::StatusCode;
use kv_etcd_files::directory::{Peers, Rules};
use kv_etcd_files::dirs::Dirs;
use kv_etcd_files::import;
use kv_interfaces::Fault;
use kv_net::{Bound, Url};
use kv_raft::Timing;
use kv_runtime::blocking::blocking;
use kv_state::machine::command;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::listener::StartupListener;
use super::recover;
use crate::config::Config;
use crate::member_list::{self, UnknownPeers};
use crate::peer_dialer;
use crate::tls::Tls;

/// The pause between two questions to a member that does not run kv yet.
const PAUSE: Duration = Duration::from_millis(50);
/// A member that still imports accepts the connection, and answers once it is done.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const LOG_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn dirs(config: &Config) -> Dirs {
    Dirs {
        data: config.data_dir.clone(),
        wal: config.wal_dir.clone(),
    }
}

/// Completes an import that an earlier process has made final.
pub(super) async fn move_into_place(config: &Config) -> Result<(), Fault> {
    let dirs = dirs(config);
    blocking(move || dirs.move_into_place()).await
}

/// Imports etcd's files, if there are any. `sockets` are the bound peer addresses of this member.
pub(super) async fn run(config: &Config, tls: &Tls, sockets: &[Bound]) -> Result<(), Fault> {
    let dirs = dirs(config);
    if dirs.has_etcd_files() {
        let peers = convert(config).await?;
        if config.recover {
            // A refused recovery must leave etcd's files in place.
            let urls = peers.others.iter().flat_map(|peer| &peer.urls);
            recover::check_tls_flags(config, urls.clone())?;
            let urls = Vec::from_iter(urls.flat_map(|url| Url::parse(url)));
            recover::check_others(config, tls, &urls).await?;
        } else if !config.force_new_cluster {
            let unknown_peers = UnknownPeers::default();
            let settings = tls.peer_listener(config);
            let listener =
                StartupListener::for_peers(config, None, &unknown_peers, sockets, &settings);
            let _listener = listener.map_err(Fault::no_resource)?;
            wait_for_majority(config, tls, &peers, &unknown_peers).await;
        }
    }

    let finished = blocking(move || dirs.finish_import().map(|()| dirs.removal()));
    if let Some(removal) = finished.await? {
        info!(
            "etcd's files are outdated, and etcd no longer starts on this data directory. They have the only copy of any \
             v2 keys. To delete them: {removal}"
        );
    }
    Ok(())
}

async fn convert(config: &Config) -> Result<Peers, Fault> {
    let [election, heartbeat] =
        [config.election, config.heartbeat].map(|duration| duration.as_millis() as u64);
    let options = import::Options {
        rules: Rules {
            max_learners: config.max_learners,
            min_lease_ttl: command::min_lease_ttl(election, heartbeat),
            bcrypt_cost: config.bcrypt_cost,
        },
        // etcd serves the v2 API only if the flag is set.
        needs_v2: config.enable_v2 && config.explicit.enable_v2,
    };
    let dirs = dirs(config);
    blocking(move || import::run(&dirs, &options)).await
}

/// Returns once this member and the other voters that run kv are a majority. One running member is enough, also if it
/// is only an unknown peer: it has seen such a majority, and may know of later changes of members.
async fn wait_for_majority(
    config: &Config,
    tls: &Tls,
    peers: &Peers,
    unknown_peers: &UnknownPeers,
) {
    let voters = peers.others.iter().filter(|peer| !peer.is_learner);
    let mut missing = voters.clone().count().div_ceil(2);
    let mut answers = FuturesUnordered::from_iter(voters.map(|voter| {
        // A copy of another member's directory has this process among its voters.
        let urls = voter.urls.iter().flat_map(|url| Url::parse(url));
        let urls = urls.filter(|url| !config.advertise_peer.contains(url));
        until_kv_answers(tls, urls.collect(), peers.own_id)
    }));
    let mut called = pin!(until_own_cluster_calls(tls, unknown_peers, peers.own_id));
    let mut log_at = Instant::now();

    while missing > 0 {
        let answer = tokio::select! {
            () = &mut called => return,
            answer = timeout(PAUSE, answers.next()) => answer,
        };
        match answer {
            Ok(Some(Answer::Runs)) => return,
            Ok(_) => missing -= 1,
            Err(_) if Instant::now() < log_at => {}
            Err(_) => {
                log_at += LOG_INTERVAL;
                warn!(
                    missing,
                    "no quorum: waiting until a majority of the members runs kv. Until then, etcd can still start on this \
                     data directory. Start kv on the others. Only if they are lost for good, {}",
                    recover::advice()
                );
            }
        }

        // `--recover` makes the import final by itself.
        recover::wait(config).await;
        if !dirs(config).is_imported() {
            return;
        }
    }
}

/// Returns once one of the `unknown_peers` lists this member. An unrelated cluster can also have a member at this address.
async fn until_own_cluster_calls(tls: &Tls, unknown_peers: &UnknownPeers, own_id: u64) {
    let dialer = tls.dialer.clone().connecting_within(Timing::TCP_CONNECT);
    let mut has_warned = false;
    loop {
        let targets = Vec::from_iter(unknown_peers.urls().iter().map(Url::target));
        let asks = targets
            .iter()
            .map(|target| dialer.get(target, "/members", REQUEST_TIMEOUT));
        for page in join_all(asks).await.iter().flatten() {
            if page.headers.contains_key(peer_dialer::INCARNATION)
                && member_list::knows(page, own_id)
            {
                return;
            }
            if page.status.is_success() && !std::mem::replace(&mut has_warned, true) {
                warn!(
                    "a member of another cluster dials this address; that does not make the import final"
                );
            }
        }
        sleep(PAUSE).await;
    }
}

enum Answer {
    Runs,
    Starts,
}

async fn until_kv_answers(tls: &Tls, urls: Vec<Url>, own_id: u64) -> Answer {
    let dialer = tls.dialer.clone().connecting_within(Timing::TCP_CONNECT);
    let mut log_at = Instant::now() + LOG_INTERVAL;
    loop {
        for url in &urls {
            let error = match dialer.get(&url.target(), "/members", REQUEST_TIMEOUT).await {
                Ok(page) if page.headers.contains_key(peer_dialer::INCARNATION) => {
                    if member_list::knows(&page, own_id) {
                        return Answer::Runs;
                    }
                    "it runs another cluster".into()
                }
                Ok(page) if page.status == StatusCode::SERVICE_UNAVAILABLE => {
                    match dialer
                        .get(&url.target(), recover::EMPTY_PATH, REQUEST_TIMEOUT)
                        .await
                    {
                        Ok(page) if page.status == StatusCode::OK => "it has no data".into(),
                        Ok(_) => return Answer::Starts,
                        Err(error) => error.to_string(),
                    }
                }
                Ok(_) => "it still runs etcd".into(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= log_at {
                log_at = Instant::now() + LOG_INTERVAL;
                warn!(address = %url, error, "another member does not answer as kv");
            }
        }
        sleep(PAUSE).await;
    }
}
