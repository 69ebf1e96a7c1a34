//! Adds, changes and deletes users.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use kv_api::authpb;
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::etcdserverpb::{
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};
use kv_api::kvpb::UserRecord;
use kv_interfaces::tables::{Batch, Table};
use parking_lot::Mutex;

use super::{Auth, ROOT, User};

/// The data against which a password is verified.
#[derive(Clone, Default)]
pub struct Secret {
    /// The bcrypt hash of the password; empty if the user cannot log in with any password.
    pub hash: Vec<u8>,
    /// False if the user does not exist. `hash` is then another user's, so that the failing check takes the usual time.
    pub is_real: bool,
    /// The current auth revision.
    pub revision: u64,
}

impl User {
    pub(super) fn new(record: UserRecord) -> User {
        User {
            record,
            rights: Mutex::default(),
        }
    }

    pub(super) fn roles(&self) -> &[String] {
        self.record.user.as_ref().map_or(&[], |user| &user.roles)
    }

    pub(super) fn has_role(&self, role: &str) -> bool {
        self.roles()
            .binary_search_by(|granted| granted.as_str().cmp(role))
            .is_ok()
    }

    pub(super) fn lose_role(&mut self, role: &str) {
        let user = self.record.user.get_or_insert_default();
        user.roles.retain(|granted| granted != role);
    }

    fn hash(&self) -> &[u8] {
        self.record.user.as_ref().map_or(&[], |user| &user.password)
    }

    fn has_password(&self) -> bool {
        let options = self.record.user.as_ref().and_then(|user| user.options);
        !options.is_some_and(|options| options.no_password)
    }
}

/// Decodes a hash from base64. For invalid base64, etcd returns the error for a user without a password.
fn decode(hashed: &str) -> Result<Vec<u8>, Unlisted> {
    BASE64_STANDARD
        .decode(hashed)
        .map_err(|_| Unlisted::NoPassword)
}

impl Auth {
    pub(crate) fn user_add(
        &mut self,
        batch: &mut Batch,
        request: &AuthUserAddRequest,
    ) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(ApiError::UserEmpty.into());
        }
        if self.users.contains_key(&request.name) {
            return Err(ApiError::UserAlreadyExist.into());
        }

        let options = request.options.unwrap_or_default();
        let user = authpb::User {
            name: request.name.clone().into_bytes(),
            password: if options.no_password {
                Vec::new()
            } else {
                decode(&request.hashed_password)?
            },
            roles: Vec::new(),
            options: Some(options),
        };
        let record = UserRecord {
            user: Some(user),
            since: self.revision + 1,
        };

        self.users.insert(request.name.clone(), User::new(record));
        self.write(batch, Table::Users, &request.name);
        self.advance(batch);
        Ok(())
    }

    pub(crate) fn user_delete(&mut self, batch: &mut Batch, name: &str) -> Result<(), ApiError> {
        if self.enabled && name == ROOT {
            return Err(ApiError::InvalidAuthMgmt);
        }

        self.users.remove(name).ok_or(ApiError::UserNotFound)?;
        self.write(batch, Table::Users, name);
        self.advance(batch);
        Ok(())
    }

    /// Changes a user's password, which invalidates its tokens. A user that was added without a password stays without
    /// one.
    pub(crate) fn user_change_password(
        &mut self,
        batch: &mut Batch,
        request: &AuthUserChangePasswordRequest,
    ) -> Result<(), Error> {
        let since = self.revision + 1;
        self.change_user(batch, &request.name, |known| {
            let password = if known.has_password() {
                decode(&request.hashed_password)?
            } else {
                Vec::new()
            };
            known.record.since = since;
            known.record.user.get_or_insert_default().password = password;
            Ok(())
        })
    }

    /// Grants a role, unless the user has it already. The role `root` need not exist.
    pub(crate) fn user_grant_role(
        &mut self,
        batch: &mut Batch,
        request: &AuthUserGrantRoleRequest,
    ) -> Result<(), Error> {
        let user = self
            .users
            .get(&request.user)
            .ok_or(ApiError::UserNotFound)?;
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(ApiError::RoleNotFound.into());
        }
        if user.has_role(&request.role) {
            return Ok(());
        }

        self.change_user(batch, &request.user, |known| {
            let roles = &mut known.record.user.get_or_insert_default().roles;
            let at = roles.partition_point(|role| *role < request.role);
            roles.insert(at, request.role.clone());
            debug_assert!(roles.is_sorted_by(|a, b| a < b), "roles are not in order");
            Ok(())
        })
    }

    pub(crate) fn user_revoke_role(
        &mut self,
        batch: &mut Batch,
        request: &AuthUserRevokeRoleRequest,
    ) -> Result<(), Error> {
        let demotes_root = request.name == ROOT && request.role == ROOT;
        if self.enabled && demotes_root {
            return Err(ApiError::InvalidAuthMgmt.into());
        }

        self.change_user(batch, &request.name, |known| {
            if !known.has_role(&request.role) {
                return Err(ApiError::RoleNotGranted.into());
            }
            known.lose_role(&request.role);
            Ok(())
        })
    }

    fn change_user(
        &mut self,
        batch: &mut Batch,
        name: &str,
        change: impl FnOnce(&mut User) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let known = self.users.get_mut(name).ok_or(ApiError::UserNotFound)?;
        change(known)?;
        self.write(batch, Table::Users, name);
        self.advance(batch);
        Ok(())
    }

    pub fn users(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    pub(crate) fn roles_of(&self, user: &str) -> Result<Vec<String>, ApiError> {
        let known = self.users.get(user).ok_or(ApiError::UserNotFound)?;
        Ok(known.roles().to_vec())
    }

    /// Returns the password hash of a user. For an unknown user, see [`Secret::is_real`].
    pub fn secret(&self, name: &str) -> Result<Secret, Error> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled.into());
        }
        let known = self.users.get(name);
        if known.is_some_and(|known| !known.has_password()) {
            return Err(Unlisted::NoPassword.into());
        }

        let any_user = || self.users.values().find(|user| !user.hash().is_empty());
        let hash = known.or_else(any_user).map_or(&[][..], User::hash);
        Ok(Secret {
            hash: hash.to_vec(),
            is_real: known.is_some(),
            revision: self.revision,
        })
    }
}
