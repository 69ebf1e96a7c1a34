//! Lease: grant, revoke, keep alive, time to live.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream;
use http_body_util::BodyExt;
use tokio::sync::Mutex;
use tokio::sync::Semaphore;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::codec::EncodeBody;
use tonic::codec::SingleMessageCompressionOverride;
use tonic_prost::ProstEncoder;

use super::super::caller;
use super::super::caller::Claim;
use super::super::data::Data;
use super::super::member::Member;
use super::call::Received;
use super::counted::Messages;
use super::kv::expect_reply;
use crate::auth::Access;
use crate::auth::Who;
use crate::error::ApiError;
use crate::error::Error;
use crate::lease::LeaseId;
use crate::machine::Command;
use crate::machine::Reply;
use crate::machine::command;
use crate::proto::etcdserverpb::LeaseGrantRequest;
use crate::proto::etcdserverpb::LeaseGrantResponse;
use crate::proto::etcdserverpb::LeaseKeepAliveRequest;
use crate::proto::etcdserverpb::LeaseKeepAliveResponse;
use crate::proto::etcdserverpb::LeaseLeasesRequest;
use crate::proto::etcdserverpb::LeaseLeasesResponse;
use crate::proto::etcdserverpb::LeaseRevokeRequest;
use crate::proto::etcdserverpb::LeaseRevokeResponse;
use crate::proto::etcdserverpb::LeaseStatus;
use crate::proto::etcdserverpb::LeaseTimeToLiveRequest;
use crate::proto::etcdserverpb::LeaseTimeToLiveResponse;
use crate::raft::response_memory;
use crate::rpc::Encoding;
use crate::rpc::Inbound;
use crate::rpc::head;
use crate::util::ids::Ids;
use crate::util::turns::blocking;

/// Renewals of one stream that are under way at a time. A follower asks the leader about each, which may be far away.
const MOST_RENEWING: usize = 64;

/// This many leases or more are sorted on a blocking thread: it takes a millisecond.
const LISTED_INLINE: usize = 10_000;

/// Lists of all leases that are built at the same time, including those of canceled calls. Each copies all IDs.
const MAX_LISTS: usize = 2;

pub struct Service {
    member: Arc<Member>,
    ids: Ids,
    lists: Arc<Semaphore>,
}

impl Service {
    pub fn new(member: Arc<Member>) -> Service {
        let wall_ms = member.node.clock().wall_ms();
        Service {
            ids: Ids::new(member.identity().member_id, wall_ms),
            lists: Arc::new(Semaphore::new(MAX_LISTS)),
            member,
        }
    }

    pub async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let caller = caller::of(&request);
        let LeaseGrantRequest { ttl, id: named } = request.into_inner();
        let reply = loop {
            let id = match named {
                0 => self.ids.next_positive(),
                named => named,
            };
            let command = Command::LeaseGrant(LeaseGrantRequest { ttl, id });
            let cost = command::cost(&command);
            self.member
                .check_space(cost, &caller.who, || command.clone())
                .await?;
            match self.member.submit(command, caller.clone()).await {
                // Two members may make the same ids, if their own end alike.
                Err(Error::Api(ApiError::LeaseExist)) if named == 0 => {}
                reply => break reply?,
            }
        };
        Ok(Response::new(expect_reply!(reply, LeaseGrant)))
    }

    pub async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let caller = caller::of(&request);
        let command = Command::LeaseRevoke(request.into_inner());
        let reply = self.member.submit(command, caller).await?;
        Ok(Response::new(expect_reply!(reply, LeaseRevoke)))
    }

    /// Answers renewals in their order. Answers that are ready at the same time are sent together.
    pub fn keep_alive(
        &self,
        request: http::Request<Inbound<Received>>,
    ) -> http::Response<Messages> {
        let renewing = Arc::new(Renewing {
            member: self.member.clone(),
            claim: Claim::new(request.headers(), request.extensions()),
            who: Mutex::default(),
        });
        let requests = stream::try_unfold(request.into_body(), |mut inbound| async move {
            let Some(request) = inbound.message::<LeaseKeepAliveRequest>().await? else {
                return Ok(None);
            };
            // Without a leader it waits as long as a call of its own, and takes as much.
            let share = inbound.remote.memory.open_call(0)?;
            Ok::<_, Status>(Some(((request, share), inbound)))
        });
        let answers = requests.map(move |request| {
            let renewing = renewing.clone();
            async move {
                let (request, _share) = request?;
                renewing.keep_alive(request).await.map_err(Status::from)
            }
        });
        // An error ends the body, whatever is still under way behind it.
        let answers = answers.buffered(MOST_RENEWING);
        let encoder = ProstEncoder::<LeaseKeepAliveResponse>::default();
        let plain = SingleMessageCompressionOverride::default();
        let body = EncodeBody::new_server(encoder, answers, None, plain, None);
        let body = body.map_frame(|frame| frame.map_data(Data::from));
        head::reply(Encoding::Identity).map(|()| body.boxed_unsync())
    }

    pub async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (node, caller) = (&self.member.node, caller::of(&request));
        let mut memory = caller::memory(&request);
        let request = request.into_inner();
        if request.keys {
            // The keys come from the leader. Those that this member knows are a good estimate.
            let size = {
                let machine = node.machine();
                let keys = machine
                    .lessor
                    .keys(LeaseId(request.id))
                    .into_iter()
                    .flatten();
                keys.map(|key| response_memory(1, key.len())).sum()
            };
            memory.wait(size).await?;
        }
        let told = node.time_to_live(request).await?;
        if !told.keys.is_empty() {
            // They are the leader's, and this member may know less of who may see them, also whether anybody is asked.
            node.read_index().await?;
        }
        let told = node.machine().lease_told(&caller.who, told);
        Ok(Response::new(told?))
    }

    pub async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let caller = caller::of(&request);
        let permit = self.lists.clone().acquire_owned().await;
        let (leases, revision) = {
            let machine = self.member.node.machine();
            (machine.lease_leases(&caller.who)?, machine.store.revision())
        };
        let ids = match leases.len() {
            ..LISTED_INLINE => leases.ids(),
            _ => blocking(move || (leases.ids(), permit)).await.0,
        };
        Ok(Response::new(LeaseLeasesResponse {
            header: Some(self.member.header_at(revision)),
            leases: ids.iter().map(|id| LeaseStatus { id: id.0 }).collect(),
        }))
    }
}

/// A stream of renewals, and whose it is.
struct Renewing {
    member: Arc<Member>,
    claim: Claim,
    /// Found out with the first renewal that it matters for, while those behind it wait.
    who: Mutex<Who>,
}

impl Renewing {
    /// Renews a lease, if all of its keys may be written. One that does not exist answers with no time left.
    async fn keep_alive(
        &self,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Error> {
        let id = LeaseId(request.id);
        let header = Some(self.member.header());
        let ttl = loop {
            let epoch = self.let_in(id).await?;
            match self.member.node.renew(id, Some(epoch)).await {
                // The leader knows of newer users and roles.
                Err(Error::Api(ApiError::AuthOldRevision)) => self.member.node.read_index().await?,
                renewed => break renewed?,
            }
        };
        Ok(LeaseKeepAliveResponse {
            header,
            id: request.id,
            ttl,
        })
    }

    /// Refuses whoever may not renew the lease. Returns how new the users and roles were that this was decided on.
    async fn let_in(&self, id: LeaseId) -> Result<u64, Error> {
        let member = &self.member;
        let who = self.identify().await?;
        // Read first, so that nothing older is asked.
        let epoch = member.node.machine().auth.epoch();
        let allowed = member.allow(|machine| {
            machine.auth.check_user(&who)?;
            machine.check_lease(&who, Access::Write, id)
        });
        allowed.await?;
        Ok(epoch)
    }

    async fn identify(&self) -> Result<Who, Error> {
        let mut who = self.who.lock().await;
        if *who == Who::Nobody {
            *who = self.member.identify(&self.claim).await?.lasting();
        }
        Ok(who.clone())
    }
}
