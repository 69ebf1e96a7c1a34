//! The Auth service: users, roles and logins. Every change goes through the log.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_api::error::{ApiError, Error};
use kv_api::etcdserverpb::*;
use kv_api::kvpb;
use kv_state::auth::{Caller, Who};
use kv_state::machine::{Command, Machine};

use super::{Result, expect_reply};
use crate::call::Call;
use crate::logins::{Tokens, passwords, random_letters};

/// Proposes a change of users, roles or authentication, and returns the header for the response.
async fn change(call: &mut Call, command: Command) -> Result<Option<ResponseHeader>> {
    call.submit(command).await?;
    Ok(Some(call.member.header()))
}

/// Defines the Auth methods that only propose their request to the Raft log.
macro_rules! changes {
    ($($name:ident($request:ident) -> $response:ident = $command:ident;)*) => {
        $(pub(crate) async fn $name(call: &mut Call, request: $request) -> Result<$response> {
            let header = change(call, Command::$command(request)).await?;
            Ok($response { header })
        })*
    };
}

changes! {
    enable(AuthEnableRequest) -> AuthEnableResponse = AuthEnable;
    disable(AuthDisableRequest) -> AuthDisableResponse = AuthDisable;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse = AuthUserDelete;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse = AuthUserGrantRole;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse = AuthUserRevokeRole;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse = AuthRoleAdd;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse = AuthRoleDelete;
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse = AuthRoleGrantPermission;
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse = AuthRoleRevokePermission;
}

/// The hash of a password, encoded for the log.
async fn hash(call: &Call, password: String) -> Result<String, Error> {
    let hash = call
        .member
        .logins
        .passwords
        .hash(call.account(), password)
        .await?;
    Ok(BASE64_STANDARD.encode(hash))
}

pub(crate) async fn user_add(
    call: &mut Call,
    mut request: AuthUserAddRequest,
) -> Result<AuthUserAddResponse> {
    let password = std::mem::take(&mut request.password);
    request.hashed_password = if request.options.is_some_and(|options| options.no_password) {
        String::new()
    } else {
        hash(call, password).await?
    };
    let header = change(call, Command::AuthUserAdd(request)).await?;
    Ok(AuthUserAddResponse { header })
}

pub(crate) async fn user_change_password(
    call: &mut Call,
    mut request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse> {
    let password = std::mem::take(&mut request.password);
    if !password.is_empty() {
        request.hashed_password = hash(call, password).await?;
    }
    let header = change(call, Command::AuthUserChangePassword(request)).await?;
    Ok(AuthUserChangePasswordResponse { header })
}

pub(crate) async fn status(call: &Call, _: AuthStatusRequest) -> Result<AuthStatusResponse> {
    let query = |machine: &Machine| (machine.auth.is_enabled(), machine.auth.revision());
    let (enabled, auth_revision) = call.member.node.query(query).await?;
    Ok(AuthStatusResponse {
        header: Some(call.member.header()),
        enabled,
        auth_revision,
    })
}

pub(crate) async fn user_get(
    call: &Call,
    request: AuthUserGetRequest,
) -> Result<AuthUserGetResponse> {
    let query = |machine: &Machine| machine.user_get(&call.who, &request.name);
    let roles = call.member.data.read(query).await?;
    let header = Some(call.member.header());
    Ok(AuthUserGetResponse { header, roles })
}

pub(crate) async fn user_list(call: &Call, _: AuthUserListRequest) -> Result<AuthUserListResponse> {
    let query = |machine: &Machine| machine.user_list(&call.who);
    let users = call.member.data.read(query).await?;
    let header = Some(call.member.header());
    Ok(AuthUserListResponse { header, users })
}

pub(crate) async fn role_get(
    call: &Call,
    request: AuthRoleGetRequest,
) -> Result<AuthRoleGetResponse> {
    let query = |machine: &Machine| machine.role_get(&call.who, &request.role);
    let perm = call.member.data.read(query).await?;
    let header = Some(call.member.header());
    Ok(AuthRoleGetResponse { header, perm })
}

pub(crate) async fn role_list(call: &Call, _: AuthRoleListRequest) -> Result<AuthRoleListResponse> {
    let query = |machine: &Machine| machine.role_list(&call.who);
    let roles = call.member.data.read(query).await?;
    let header = Some(call.member.header());
    Ok(AuthRoleListResponse { header, roles })
}

/// Checks a password, and responds with a token.
pub(crate) async fn authenticate(
    call: &Call,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    let member = &call.member;
    let AuthenticateRequest { name, password } = request;
    let password = passwords::significant(password);

    let token = loop {
        let query = |machine: &Machine| machine.auth.secret(&name);
        let secret = member.node.query(query).await??;
        let revision = secret.revision;
        let client = call.account();
        let passwords = &member.logins.passwords;
        if !passwords.check(client, password.clone(), secret).await {
            return Err(ApiError::AuthFailed.into());
        }

        match issue_token(call, name.clone(), revision).await {
            // The password was changed while it was verified: verify it again.
            Err(Error::Api(ApiError::AuthOldRevision)) => {}
            token => break token?,
        }
    };

    let header = Some(member.header());
    Ok(AuthenticateResponse { header, token })
}

async fn issue_token(call: &Call, name: String, revision: u64) -> Result<String, Error> {
    match &call.member.logins.tokens {
        Tokens::Off => Err(ApiError::AuthFailed.into()),
        Tokens::Signed(jwt) => {
            let now = call.member.node.clock().wall_ms();
            let client = call.account();
            jwt.run(client, move |jwt| jwt.sign(&name, revision, now))
                .await
        }
        Tokens::Simple => {
            let caller = Caller {
                who: Who::user(&name, revision),
                ..call.caller()
            };
            let simple_token = random_letters();
            let command = Command::Authenticate(kvpb::AuthenticateRequest { name, simple_token });
            let reply = call.member.data.propose(command, caller).await?;
            Ok(expect_reply!(reply, Authenticate))
        }
    }
}
