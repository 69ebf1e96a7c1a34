//! Negotiates an identity with the other members, for a member that has no usable data. Changes no files.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use kv_base::Fault;
use tracing::{info, warn};

use super::{Decision, Receive, find_with_retries};
use crate::peers::wire::Connect;
use crate::start::initial::{Initial, InitialState};
use crate::start::newcomer::{Find, KnownMember, Newcomer, OTHER_TOKEN};

/// How a starting member communicates with the other members. `'a` is the lifetime of a [`Decision`].
pub struct Joining<'a, 'b> {
    pub connect: &'b Arc<dyn Connect>,
    /// Asks the other members under which identity they know this member.
    pub find: &'a Find<'a>,
    /// How long to wait before asking the cluster to replace this member. The member's disk may only be mounted late.
    pub wait: Duration,
    pub receive: &'b Receive<'a>,
}

impl<'a> Joining<'a, '_> {
    /// Joins the cluster as the `known` member, or as its replacement.
    pub(super) fn join(&self, known: KnownMember) -> Decision<'a> {
        let (find, wait) = (self.find, self.wait);
        let joiner = Arc::new(Newcomer::joiner(&known, self.connect.clone()));
        let newcomer = joiner.clone();
        let joined = async move { newcomer.join(known, find, wait).await };
        (self.receive)(joiner, joined.boxed())
    }

    /// Joins the cluster in place of this member, whose data must not be used. Never founds a cluster.
    pub(super) async fn replace(
        &self,
        initial: &Initial,
        is_outdated: bool,
    ) -> Result<InitialState, String> {
        let founder = Newcomer::founder(initial, self.connect.clone()).ok();
        // The flags of a cluster's first member list no others, so it waits for them to connect. Outdated data of such
        // a member may be a cluster of its own with acknowledged writes, so the operator decides.
        if let Some(founder) = founder.filter(Newcomer::is_alone)
            && (self.find)().await.is_err()
            && (is_outdated || self.found(&Arc::new(founder)).await? == InitialState::New)
        {
            return Err("no other member is known. To get the data of other members, start this member with an \
                --initial-cluster that lists them. To keep its own data instead, stop them, and start it once with \
                --force-new-cluster".into());
        }
        let known = find_with_retries(self.find).await?;
        if known.has_run && !known.dispensable {
            return Err("the other members have no quorum without it".into());
        }
        self.join(known).await
    }

    /// For a member without any files: founds the cluster if the flags describe a new one, or joins the running one.
    pub(super) async fn found_or_join(&self, initial: &Initial) -> Result<InitialState, Fault> {
        if initial.state != InitialState::New {
            let known = (self.find)().await.map_err(Fault::CannotJoin)?;
            return self.join(known).await.map_err(Fault::CannotJoin);
        }
        let founder = Arc::new(Newcomer::founder(initial, self.connect.clone())?);
        let state = self.found(&founder).await;
        let state = state.map_err(Fault::CannotJoin)?;
        if state != InitialState::Existing(None) {
            return Ok(state);
        }
        let joined = match find_with_retries(self.find).await {
            Ok(known) if founder.has_token_of(&known) => {
                info!("the cluster runs already, so this member joins it again");
                self.join(known).await
            }
            // A token of its own shows that a new cluster is intended. With the default token, this member may be the
            // one that has run there: a restore can set another token, and `member update` another address.
            Ok(known)
                if founder.is_alone()
                    && (!known.has_run || initial.token != Initial::default().token) =>
            {
                warn!("{OTHER_TOKEN}");
                Ok(InitialState::New)
            }
            Ok(_) => Err(OTHER_TOKEN.into()),
            Err(reason) => Err(format!(
                "the cluster of this member runs already, but cannot be joined: {reason}. Start this member with \
                 an --initial-cluster that lists all members which \"member list\" shows. If this is to be a new \
                 cluster, stop the members of the other one, or remove this member there with \"member remove\""
            )),
        };
        joined.map_err(Fault::CannotJoin)
    }

    /// Negotiates with the other founders. Returns `Existing(None)` if a cluster is already running.
    fn found(&self, founder: &Arc<Newcomer>) -> Decision<'a> {
        let (newcomer, find) = (founder.clone(), self.find);
        let founded = async move { newcomer.found(find).await };
        (self.receive)(founder.clone(), founded.boxed())
    }
}
