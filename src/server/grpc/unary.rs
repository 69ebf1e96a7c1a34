//! Unary calls: the message is read, handed to its service and answered in one step, without a stream.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use http::Extensions;
use http::HeaderMap;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::super::member::Member;
use super::auth;
use super::cluster;
use super::election;
use super::health;
use super::kv;
use super::lease;
use super::line;
use super::lock;
use super::maintenance;
use crate::proto::Answer;
use crate::proto::etcdserverpb::auth_server::Auth;
use crate::proto::etcdserverpb::cluster_server::Cluster;
use crate::proto::etcdserverpb::maintenance_server::Maintenance;
use crate::proto::healthpb::health_server::Health;
use crate::rpc::Encoded;
use crate::rpc::Method;
use crate::rpc::message;

/// What answers unary calls.
pub struct Services {
    pub member: Arc<Member>,
    pub kv: Arc<kv::Service>,
    pub lease: Arc<lease::Service>,
    pub cluster: Arc<cluster::Service>,
    pub maintenance: Arc<maintenance::Service>,
    pub auth: Arc<auth::Service>,
    pub health: Arc<health::Service>,
    pub lock: lock::Service,
    pub election: election::Service,
}

/// A call whose message is there.
pub struct Ask {
    pub headers: HeaderMap,
    pub extensions: Extensions,
    pub message: Bytes,
}

impl Services {
    pub async fn answer(&self, method: Method, mut ask: Ask) -> Result<Encoded, Status> {
        let Services {
            member,
            kv,
            lease,
            cluster,
            maintenance,
            auth,
            health,
            lock,
            election,
        } = self;
        if method == Method::MemberAdd {
            cluster::check_length(&ask.message)?;
            // As in etcd: what makes no sense is refused before anybody is asked who they are.
            cluster::check_add(&message::decode(&ask.message)?)?;
        }
        if method == Method::Txn {
            kv.check_count(&ask.message)?;
        }
        if let Err(refused) = let_in(member, method, &ask.headers, &mut ask.extensions).await {
            kv.check(method, &ask.message)?;
            return Err(refused);
        }
        match method {
            // Boxed, so that a put does not carry the room for it.
            Method::Range => Box::pin(kv.range_encoded(read(ask)?)).await,
            Method::Put => serve(member, ask, |it| kv.put(it)).await,
            Method::DeleteRange => serve(member, ask, |it| kv.delete_range(it)).await,
            Method::Txn => serve(member, ask, |it| kv.txn(it)).await,
            Method::Compact => serve(member, ask, |it| kv.compact(it)).await,
            // Boxed like a range.
            Method::LeaseGrant => Box::pin(serve(member, ask, |it| lease.lease_grant(it))).await,
            Method::LeaseRevoke => Box::pin(serve(member, ask, |it| lease.lease_revoke(it))).await,
            Method::LeaseTimeToLive => {
                Box::pin(serve(member, ask, |it| lease.lease_time_to_live(it))).await
            }
            Method::LeaseLeases => Box::pin(serve(member, ask, |it| lease.lease_leases(it))).await,
            Method::MemberAdd => serve(member, ask, |it| cluster.member_add(it)).await,
            Method::MemberRemove => serve(member, ask, |it| cluster.member_remove(it)).await,
            Method::MemberUpdate => serve(member, ask, |it| cluster.member_update(it)).await,
            Method::MemberList => serve(member, ask, |it| cluster.member_list(it)).await,
            Method::MemberPromote => serve(member, ask, |it| cluster.member_promote(it)).await,
            Method::Alarm => serve(member, ask, |it| maintenance.alarm(it)).await,
            Method::Status => serve(member, ask, |it| maintenance.status(it)).await,
            Method::Defragment => serve(member, ask, |it| maintenance.defragment(it)).await,
            Method::Hash => serve(member, ask, |it| maintenance.hash(it)).await,
            Method::HashKv => serve(member, ask, |it| maintenance.hash_kv(it)).await,
            Method::MoveLeader => serve(member, ask, |it| maintenance.move_leader(it)).await,
            Method::Downgrade => serve(member, ask, |it| maintenance.downgrade(it)).await,
            // Boxed like a range: what waits for hours is larger.
            Method::Lock => Box::pin(serve(member, ask, |it| lock.lock(it))).await,
            Method::Unlock => Box::pin(serve(member, ask, |it| lock.unlock(it))).await,
            Method::Campaign => Box::pin(serve(member, ask, |it| election.campaign(it))).await,
            Method::Proclaim => Box::pin(serve(member, ask, |it| election.proclaim(it))).await,
            Method::Leader => Box::pin(serve(member, ask, |it| election.leader(it))).await,
            Method::Resign => Box::pin(serve(member, ask, |it| election.resign(it))).await,
            Method::HealthCheck => serve(member, ask, |it| health.check(it)).await,
            Method::HealthList => serve(member, ask, |it| health.list(it)).await,
            Method::AuthEnable => serve(member, ask, |it| auth.auth_enable(it)).await,
            Method::AuthDisable => serve(member, ask, |it| auth.auth_disable(it)).await,
            Method::AuthStatus => serve(member, ask, |it| auth.auth_status(it)).await,
            Method::Authenticate => serve(member, ask, |it| auth.authenticate(it)).await,
            Method::UserAdd => serve(member, ask, |it| auth.user_add(it)).await,
            Method::UserGet => serve(member, ask, |it| auth.user_get(it)).await,
            Method::UserList => serve(member, ask, |it| auth.user_list(it)).await,
            Method::UserDelete => serve(member, ask, |it| auth.user_delete(it)).await,
            Method::UserChangePassword => {
                serve(member, ask, |it| auth.user_change_password(it)).await
            }
            Method::UserGrantRole => serve(member, ask, |it| auth.user_grant_role(it)).await,
            Method::UserRevokeRole => serve(member, ask, |it| auth.user_revoke_role(it)).await,
            Method::RoleAdd => serve(member, ask, |it| auth.role_add(it)).await,
            Method::RoleGet => serve(member, ask, |it| auth.role_get(it)).await,
            Method::RoleList => serve(member, ask, |it| auth.role_list(it)).await,
            Method::RoleDelete => serve(member, ask, |it| auth.role_delete(it)).await,
            Method::RoleGrantPermission => {
                serve(member, ask, |it| auth.role_grant_permission(it)).await
            }
            Method::RoleRevokePermission => {
                serve(member, ask, |it| auth.role_revoke_permission(it)).await
            }
            // Their answers are streams.
            Method::RangeStream
            | Method::Watch
            | Method::LeaseKeepAlive
            | Method::Snapshot
            | Method::Observe
            | Method::HealthWatch => Err(unimplemented(method)),
        }
    }
}

/// Applies the rule of a method to a call.
pub async fn let_in(
    member: &Member,
    method: Method,
    headers: &HeaderMap,
    extensions: &mut Extensions,
) -> Result<(), Status> {
    let let_in = member.let_in(method, headers, extensions).await;
    let let_in = let_in.map_err(Status::from);
    match method.service() {
        "v3lockpb.Lock" | "v3electionpb.Election" => let_in.map_err(line::told),
        _ => let_in,
    }
}

async fn serve<Q, A, F>(
    member: &Member,
    ask: Ask,
    method: impl FnOnce(Request<Q>) -> F,
) -> Result<Encoded, Status>
where
    Q: prost::Message + Default,
    A: prost::Message + Answer,
    F: Future<Output = Result<Response<A>, Status>>,
{
    let mut answer = method(read(ask)?).await?.into_inner();
    if let Some(header) = answer.header_mut() {
        member.sign(header);
    }
    message::write(&answer)
}

/// The buffer that the message came in does not stay as long as the call.
fn read<Q: prost::Message + Default>(ask: Ask) -> Result<Request<Q>, Status> {
    let value = message::decode(&ask.message)?;
    let metadata = MetadataMap::from_headers(ask.headers);
    Ok(Request::from_parts(metadata, ask.extensions, value))
}

pub fn unimplemented(method: Method) -> Status {
    Status::unimplemented(format!("method {} not implemented", method.name()))
}
