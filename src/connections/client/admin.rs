//! Clients for the Cluster, Maintenance, Auth and Lock services. All calls except `snapshot` are unary.

use kv_api::etcdserverpb::*;
use kv_api::kvpb::{FollowRequest, FollowResponse};
use kv_api::v3lockpb::*;
use kv_net::rpc::Method;

use crate::{Client, Responses, Result};

macro_rules! calls {
    ($(#[$doc:meta])* $group:ident: $($call:ident = $rpc:ident ($request:ty) -> $response:ty;)*) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $group(pub(super) Client);

        impl $group {
            $(
                pub async fn $call(&self, request: $request) -> Result<$response> {
                    self.0.unary(Method::$rpc, &request).await
                }
            )*
        }
    };
}

calls! {
    /// Lists and changes the cluster's members.
    Cluster:
    add = MemberAdd (MemberAddRequest) -> MemberAddResponse;
    remove = MemberRemove (MemberRemoveRequest) -> MemberRemoveResponse;
    update = MemberUpdate (MemberUpdateRequest) -> MemberUpdateResponse;
    promote = MemberPromote (MemberPromoteRequest) -> MemberPromoteResponse;
    list = MemberList (MemberListRequest) -> MemberListResponse;
}

calls! {
    /// Status and maintenance calls. Most apply only to the member that receives them.
    Maintenance:
    alarm = Alarm (AlarmRequest) -> AlarmResponse;
    status = Status (StatusRequest) -> StatusResponse;
    hash = Hash (HashRequest) -> HashResponse;
    hash_kv = HashKv (HashKvRequest) -> HashKvResponse;
    move_leader = MoveLeader (MoveLeaderRequest) -> MoveLeaderResponse;
    defragment = Defragment (DefragmentRequest) -> DefragmentResponse;
    downgrade = Downgrade (DowngradeRequest) -> DowngradeResponse;
    follow = Follow (FollowRequest) -> FollowResponse;
}

impl Maintenance {
    /// Streams the member's whole state, ending with its SHA-256. `format` is `kv` or `etcd`; etcd ignores it.
    pub async fn snapshot(
        &self,
        format: Option<&'static str>,
    ) -> Result<Responses<SnapshotResponse>> {
        let client = &self.0;
        let mut options = client.call_options();
        options.snapshot_format = format;
        client
            .channel
            .server_stream(Method::Snapshot, SnapshotRequest {}, options)
            .await
    }
}

calls! {
    /// Manages users and roles, and enables or disables authentication.
    Auth:
    enable = AuthEnable (AuthEnableRequest) -> AuthEnableResponse;
    disable = AuthDisable (AuthDisableRequest) -> AuthDisableResponse;
    status = AuthStatus (AuthStatusRequest) -> AuthStatusResponse;
    authenticate = Authenticate (AuthenticateRequest) -> AuthenticateResponse;
    user_add = UserAdd (AuthUserAddRequest) -> AuthUserAddResponse;
    user_get = UserGet (AuthUserGetRequest) -> AuthUserGetResponse;
    user_list = UserList (AuthUserListRequest) -> AuthUserListResponse;
    user_delete = UserDelete (AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    user_change_password = UserChangePassword (AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    user_grant_role = UserGrantRole (AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    user_revoke_role = UserRevokeRole (AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    role_add = RoleAdd (AuthRoleAddRequest) -> AuthRoleAddResponse;
    role_get = RoleGet (AuthRoleGetRequest) -> AuthRoleGetResponse;
    role_list = RoleList (AuthRoleListRequest) -> AuthRoleListResponse;
    role_delete = RoleDelete (AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    role_grant_permission = RoleGrantPermission (AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    role_revoke_permission = RoleRevokePermission (AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}

calls! {
    /// Locks that a member acquires on behalf of the client.
    Locks:
    lock = Lock (LockRequest) -> LockResponse;
    unlock = Unlock (UnlockRequest) -> UnlockResponse;
}
