//! Changes and reads roles and their permissions.

use kv_api::KeyRange;
use kv_api::authpb::permission::Type;
use kv_api::authpb::{Permission, Role};
use kv_api::error::ApiError;
use kv_api::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest};
use kv_interfaces::tables::{Batch, Table};

use super::{Auth, ROOT};

impl Auth {
    pub(crate) fn role_add(&mut self, batch: &mut Batch, name: &str) -> Result<(), ApiError> {
        if name.is_empty() {
            return Err(ApiError::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(ApiError::RoleAlreadyExist);
        }

        let role = Role {
            name: name.as_bytes().to_vec(),
            key_permission: Vec::new(),
        };
        self.roles.insert(name.to_string(), role);
        self.write(batch, Table::Roles, name);
        self.advance(batch);
        Ok(())
    }

    /// Deletes a role, and revokes it from all users.
    pub(crate) fn role_delete(&mut self, batch: &mut Batch, name: &str) -> Result<(), ApiError> {
        if self.enabled && name == ROOT {
            return Err(ApiError::InvalidAuthMgmt);
        }

        self.roles.remove(name).ok_or(ApiError::RoleNotFound)?;
        self.write(batch, Table::Roles, name);
        for user in self.take_role(name) {
            self.write(batch, Table::Users, &user);
        }
        debug_assert!(
            self.users.values().all(|user| !user.has_role(name)),
            "no user keeps a deleted role"
        );

        self.advance(batch);
        Ok(())
    }

    /// Revokes a role from all users. Returns their names.
    fn take_role(&mut self, name: &str) -> Vec<String> {
        let mut changed = Vec::new();
        for (user, known) in &mut self.users {
            if known.has_role(name) {
                changed.push(user.clone());
                known.lose_role(name);
            }
        }
        changed
    }

    /// Adds a permission to a role. If the role has a permission for the same range, changes its type instead.
    pub(crate) fn role_grant_permission(
        &mut self,
        batch: &mut Batch,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<(), ApiError> {
        let given = request.perm.as_ref().ok_or(ApiError::PermissionNotGiven)?;
        if given.key.is_empty() || KeyRange::new(&given.key, &given.range_end).is_empty() {
            return Err(ApiError::InvalidAuthMgmt);
        }

        self.change_role(batch, &request.name, |permissions| {
            let same = |permission: &&mut Permission| {
                permission.key == given.key && permission.range_end == given.range_end
            };
            // A role from etcd can have several permissions for one range.
            let mut known = permissions.iter_mut().filter(same).peekable();
            if known.peek().is_some() {
                known.for_each(|permission| permission.perm_type = given.perm_type);
                return Ok(());
            }

            let at = permissions.partition_point(|permission| permission.key <= given.key);
            permissions.insert(at, given.clone());
            Ok(())
        })
    }

    pub(crate) fn role_revoke_permission(
        &mut self,
        batch: &mut Batch,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), ApiError> {
        self.change_role(batch, &request.role, |permissions| {
            let same = |permission: &Permission| {
                permission.key == request.key && permission.range_end == request.range_end
            };
            if !permissions.iter().any(same) {
                return Err(ApiError::PermissionNotGranted);
            }
            permissions.retain(|permission| !same(permission));
            Ok(())
        })
    }

    fn change_role(
        &mut self,
        batch: &mut Batch,
        name: &str,
        change: impl FnOnce(&mut Vec<Permission>) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let role = self.roles.get_mut(name).ok_or(ApiError::RoleNotFound)?;
        change(&mut role.key_permission)?;
        self.write(batch, Table::Roles, name);
        self.advance(batch);
        Ok(())
    }

    pub(crate) fn roles(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    /// The permissions of a role. `root` may read and write all keys, whatever was granted to it.
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, ApiError> {
        let known = self.roles.get(role).ok_or(ApiError::RoleNotFound)?;
        if role != ROOT {
            return Ok(known.key_permission.clone());
        }
        Ok(vec![Permission {
            perm_type: Type::Readwrite as i32,
            key: Vec::new(),
            range_end: vec![0],
        }])
    }
}
