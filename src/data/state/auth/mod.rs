//! Users, roles and permissions. No clock is read here: the time is an argument.
//!
//! Everything except the tokens follows from the log, and is the same on all members. While authentication is off,
//! every request is allowed. While it is on, a request is checked against the current state. A revoked permission
//! therefore applies to all later log entries.
//!
//! A user has the permissions of all its roles together. The role `root` has all permissions.
//!
//! Invariants:
//! - While authentication is on, neither the user `root` nor the role `root` can be deleted.
//! - The roles of a user are sorted and distinct. No user keeps a deleted role.
//! - Every token is queued for expiry, and the number of tokens is bounded.

mod rights;
mod roles;
#[cfg(test)]
mod tests;
pub mod tokens;
mod users;
mod who;

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use kv_api::authpb::Role;
use kv_api::error::ApiError;
use kv_api::kvpb::{AuthRecord, AuthenticateRequest, FollowUsers, UserRecord};
use kv_interfaces::tables::{Batch, Table, View};
use kv_interfaces::{Fault, Uptime, tables};
use kv_metrics as metrics;
use parking_lot::Mutex;
use prost::Message;
pub use rights::Access;
use rights::{Rights, RightsCache};
use tokens::Tokens;
pub use users::Secret;
pub use who::{AuthInfo, Caller, EVERY_REVISION, Who};

/// The name of the role with all permissions, and of the user that must have it while authentication is on.
pub(crate) const ROOT: &str = "root";

/// The key in [`Table::Meta`] that stores whether authentication is on, and the auth revision.
const AUTH: &[u8] = b"auth";

/// Stores whether authentication is on, and the auth revision.
pub fn write_state(batch: &mut Batch, record: &AuthRecord) {
    batch.put(Table::Meta, AUTH, record.encode_to_vec());
}

struct User {
    record: UserRecord,
    /// The user's permissions, for as long as they are in [`Auth::rights`].
    rights: Mutex<Weak<Rights>>,
}

/// All users, roles and simple tokens, and whether authentication is on.
pub struct Auth {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// Filled on first use, and emptied by each change of users and roles.
    rights: Mutex<RightsCache>,
    tokens: Tokens,
}

impl Auth {
    /// Reads users and roles from the tables. Tokens are not stored.
    pub fn restore(view: &dyn View, token_ttl: Duration) -> tables::Result<Auth> {
        let damaged = |reason: String| Fault::damaged("users and roles", reason);
        let record = match view.get(Table::Meta, AUTH)? {
            Some(record) => {
                AuthRecord::decode(record).map_err(|error| damaged(error.to_string()))?
            }
            None => AuthRecord {
                enabled: false,
                revision: 1,
            },
        };
        metrics::AUTH_REVISION.set(record.revision as i64);

        let mut auth = Auth {
            enabled: record.enabled,
            revision: record.revision,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            rights: Mutex::default(),
            tokens: Tokens::new(token_ttl),
        };

        let name = |key: &[u8]| {
            String::from_utf8(key.to_vec()).map_err(|error| damaged(error.to_string()))
        };
        for (key, value) in tables::whole_table(view, Table::Roles)? {
            let role = Role::decode(value).map_err(|error| damaged(error.to_string()))?;
            auth.roles.insert(name(&key)?, role);
        }
        for (key, value) in tables::whole_table(view, Table::Users)? {
            let record = UserRecord::decode(value).map_err(|error| damaged(error.to_string()))?;
            auth.users.insert(name(&key)?, User::new(record));
        }

        Ok(auth)
    }

    /// Limits the tokens to what a process with this memory limit can keep.
    pub(crate) fn within(mut self, memory_limit: usize) -> Auth {
        self.tokens.fit_into(memory_limit);
        self
    }

    /// Returns all users and roles, with the password hashes, for [`Auth::replace`] in another cluster.
    pub fn export(&self) -> FollowUsers {
        FollowUsers {
            auth: Some(AuthRecord {
                enabled: self.enabled,
                revision: self.revision,
            }),
            users: self
                .users
                .values()
                .map(|user| user.record.clone())
                .collect(),
            roles: self.roles.values().cloned().collect(),
        }
    }

    /// Replaces all users and roles, and deletes all tokens.
    pub(crate) fn replace(&mut self, batch: &mut Batch, new: &FollowUsers) -> Result<(), ApiError> {
        let name = |bytes: &[u8]| {
            let name = str::from_utf8(bytes).ok().filter(|name| !name.is_empty());
            name.map(String::from).ok_or(ApiError::InvalidAuthMgmt)
        };
        let AuthRecord { enabled, revision } = new.auth.unwrap_or_default();

        let mut users = BTreeMap::new();
        let mut roles = BTreeMap::new();
        for role in &new.roles {
            roles.insert(name(&role.name)?, role.clone());
        }
        for mut record in new.users.iter().cloned() {
            let user = record.user.get_or_insert_default();
            user.roles.sort();
            user.roles.dedup();
            users.insert(name(&user.name)?, User::new(record));
        }

        let has_root = users.get(ROOT).is_some_and(|root| root.has_role(ROOT));
        if enabled && !has_root {
            return Err(ApiError::RootRoleNotExist);
        }

        for name in std::mem::replace(&mut self.users, users).into_keys() {
            batch.delete(Table::Users, name.into_bytes());
        }
        for name in std::mem::replace(&mut self.roles, roles).into_keys() {
            batch.delete(Table::Roles, name.into_bytes());
        }
        for (table, names) in [(Table::Users, self.users()), (Table::Roles, self.roles())] {
            names.iter().for_each(|name| self.write(batch, table, name));
        }

        self.tokens.clear();
        self.enabled = enabled;
        // Cap the auth revision so that `epoch`, which shifts it left by one bit, cannot overflow. Subtract one,
        // because the call of `advance` below adds one.
        self.revision = revision.clamp(1, u64::MAX >> 2) - 1;
        self.advance(batch);
        Ok(())
    }

    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// The auth revision, which grows with every change of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns a number that increases whenever the result of a permission check may change. Unlike the auth revision,
    /// it also increases when authentication is turned on.
    pub fn epoch(&self) -> u64 {
        self.revision << 1 | u64::from(self.enabled)
    }

    /// Turns authentication on. The auth revision stays the same.
    pub(crate) fn enable(&mut self, batch: &mut Batch) -> Result<(), ApiError> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(ApiError::RootUserNotExist)?;
        if !root.has_role(ROOT) {
            return Err(ApiError::RootRoleNotExist);
        }

        self.enabled = true;
        self.persist(batch);
        Ok(())
    }

    /// Turns authentication off, and deletes all tokens.
    pub(crate) fn disable(&mut self, batch: &mut Batch) {
        if self.enabled {
            self.enabled = false;
            self.tokens.clear();
            self.advance(batch);
        }
    }

    /// Deletes all tokens on this member.
    pub fn forget_tokens(&mut self) {
        self.tokens.clear();
    }

    /// Creates a token for a user whose password was verified at auth revision `checked`. `index` is the index of the
    /// previous log entry, and becomes part of the token: see [`tokens::index`].
    pub(crate) fn authenticate(
        &mut self,
        request: &AuthenticateRequest,
        checked: u64,
        index: u64,
        now: Uptime,
    ) -> Result<String, ApiError> {
        if !self.enabled {
            return Err(ApiError::AuthNotEnabled);
        }
        let user = self.users.get(&request.name).ok_or(ApiError::AuthFailed)?;
        if user.record.since > checked {
            return Err(ApiError::AuthOldRevision);
        }

        let token = format!("{}.{index}", request.simple_token);
        self.tokens.add(&token, &request.name, self.revision, now);
        Ok(token)
    }

    /// Returns the user of a token. A token is invalid once its user is deleted or gets a new password.
    pub fn bearer(&self, token: &str, now: Uptime) -> Option<Who> {
        let token = self.tokens.find(token, now)?;
        let user = self.users.get(&*token.user)?;
        (user.record.since <= token.revision).then(|| Who::user(&*token.user, self.revision))
    }

    fn advance(&mut self, batch: &mut Batch) {
        self.rights = Mutex::default();
        self.revision += 1;
        metrics::AUTH_REVISION.set(self.revision as i64);
        self.persist(batch);
    }

    fn persist(&self, batch: &mut Batch) {
        let record = AuthRecord {
            enabled: self.enabled,
            revision: self.revision,
        };
        write_state(batch, &record);
    }

    /// Writes the record of the user or role `name` to `batch`, or deletes the record if `name` no longer exists.
    fn write(&mut self, batch: &mut Batch, table: Table, name: &str) {
        let record = match table {
            Table::Users => self.users.get(name).map(|user| user.record.encode_to_vec()),
            _ => self.roles.get(name).map(Role::encode_to_vec),
        };
        debug_assert!(
            record.is_some() || !self.enabled || name != ROOT,
            "root cannot be deleted while authentication is on"
        );
        match record {
            Some(record) => batch.put(table, name.as_bytes().to_vec(), record),
            None => batch.delete(table, name.as_bytes().to_vec()),
        }
    }
}
