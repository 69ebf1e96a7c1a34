//! Permission checks. They all pass while authentication is off.

use std::collections::HashMap;
use std::sync::Arc;

use kv_api::authpb::permission::Type;
use kv_api::error::ApiError;
use kv_api::{KeyRange, KeyRanges};

use super::{Auth, AuthInfo, EVERY_REVISION, ROOT, User, Who};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// The key ranges that a user may read and write, from all its roles.
#[derive(Debug, Default)]
pub(crate) struct Rights {
    read: KeyRanges,
    write: KeyRanges,
}

/// The [`Rights`] for each list of roles. Thousands of users can share a large role.
pub(crate) type RightsCache = HashMap<Vec<String>, Arc<Rights>>;

impl Auth {
    /// Returns the user whose permissions must be checked, or `None` if the caller has all permissions.
    fn named<'a>(&self, who: &'a Who) -> Result<Option<&'a AuthInfo>, ApiError> {
        let user = match who {
            _ if !self.enabled => return Ok(None),
            Who::Member => return Ok(None),
            Who::Anonymous => return Err(ApiError::UserEmpty),
            // No user existed at auth revision 0.
            Who::User(user) if user.revision == 0 => return Err(ApiError::UserEmpty),
            Who::User(user) => user,
        };

        let known = self.users.get(&user.name);
        if known.is_some_and(|known| known.record.since > user.revision) {
            Err(ApiError::AuthOldRevision)
        } else {
            Ok(Some(user))
        }
    }

    /// Requires an authenticated caller. A certificate may name a user that does not exist, so that it can be used to
    /// read the status of a member. The user of a token must exist.
    pub fn check_user(&self, who: &Who) -> Result<(), ApiError> {
        match self.named(who)? {
            Some(user) if user.name.is_empty() => Err(ApiError::UserEmpty),
            Some(user)
                if user.revision != EVERY_REVISION && !self.users.contains_key(&user.name) =>
            {
                Err(ApiError::UserNotFound)
            }
            _ => Ok(()),
        }
    }

    /// Requires that the caller is a member of the cluster.
    pub(crate) fn check_member(&self, who: &Who) -> Result<(), ApiError> {
        match self.named(who)? {
            Some(_) => Err(ApiError::PermissionDenied),
            None => Ok(()),
        }
    }

    /// Requires the role `root`.
    pub fn check_root(&self, who: &Who) -> Result<(), ApiError> {
        self.check_user(who)?;
        let Some(user) = self.named(who)? else {
            return Ok(());
        };
        let known = self.users.get(&user.name).ok_or(ApiError::UserNotFound)?;
        if known.has_role(ROOT) {
            Ok(())
        } else {
            Err(ApiError::PermissionDenied)
        }
    }

    /// A user can read its own entry, and `root` can read all entries. As in etcd, the empty name counts as the entry
    /// of an anonymous client. Its lookup always fails.
    pub(crate) fn check_user_get(&self, who: &Who, name: &str) -> Result<(), ApiError> {
        match name {
            "" if who.name().is_empty() => Ok(()),
            _ if who.name() == name => self.check_user(who),
            _ => self.check_root(who),
        }
    }

    /// A user can read its own roles, and `root` can read all roles.
    pub(crate) fn check_role_get(&self, who: &Who, role: &str) -> Result<(), ApiError> {
        let known = self.users.get(who.name());
        if known.is_some_and(|known| known.has_role(role)) {
            self.check_user(who)
        } else {
            self.check_root(who)
        }
    }

    /// Checks the permission for a key, or for a whole range if `range_end` is set. It does not matter which keys
    /// exist.
    pub fn check_keys(
        &self,
        who: &Who,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), ApiError> {
        if range_end.is_empty() {
            self.check_rights(who, access, |ranges| ranges.contains(key))
        } else {
            self.check_range(who, access, &KeyRange::new(key, range_end))
        }
    }

    pub(crate) fn check_range(
        &self,
        who: &Who,
        access: Access,
        range: &KeyRange,
    ) -> Result<(), ApiError> {
        self.check_rights(who, access, |ranges| ranges.covers(range))
    }

    fn check_rights(
        &self,
        who: &Who,
        access: Access,
        allow: impl FnOnce(&KeyRanges) -> bool,
    ) -> Result<(), ApiError> {
        let Some(user) = self.named(who)? else {
            return Ok(());
        };
        if user.signed && user.revision != self.revision {
            return Err(ApiError::AuthOldRevision);
        }

        let known = self.users.get(&user.name);
        let known = known.ok_or(ApiError::PermissionDenied)?;
        if known.has_role(ROOT) || allow(self.rights(known).to(access)) {
            Ok(())
        } else {
            Err(ApiError::PermissionDenied)
        }
    }

    /// Checks the permission for the keys of a lease. `first_from` returns the lease's first key at or after a given
    /// key.
    ///
    /// A lease may have very many keys, so only one key in each permitted range is visited. For `root`, neither the
    /// keys nor the revision of the token are checked.
    pub fn check_held<'a>(
        &self,
        who: &Who,
        access: Access,
        first_from: impl Fn(&[u8]) -> Option<&'a [u8]>,
    ) -> Result<(), ApiError> {
        let mut next = first_from(&[]);
        if next.is_none() || self.check_root(who).is_ok() {
            return Ok(());
        }

        self.check_rights(who, access, |ranges| {
            while let Some(key) = next {
                let Some(end) = ranges.end_around(key) else {
                    return false;
                };
                next = end.as_deref().and_then(&first_from);
            }
            true
        })
    }

    fn rights(&self, user: &User) -> Arc<Rights> {
        if let Some(rights) = user.rights.lock().upgrade() {
            return rights;
        }

        let mut cache = self.rights.lock();
        let rights = cache
            .entry(user.roles().to_vec())
            .or_insert_with(|| self.merge_roles(user.roles()));
        *user.rights.lock() = Arc::downgrade(rights);
        rights.clone()
    }

    fn merge_roles(&self, names: &[String]) -> Arc<Rights> {
        let mut rights = Rights::default();
        let roles = names.iter().filter_map(|name| self.roles.get(name));
        for permission in roles.flat_map(|role| &role.key_permission) {
            let range = KeyRange::new(&permission.key, &permission.range_end);
            match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => rights.read.add(range),
                Ok(Type::Write) => rights.write.add(range),
                Ok(Type::Readwrite) => {
                    rights.read.add(range.clone());
                    rights.write.add(range);
                }
                Err(_) => {}
            }
        }

        Arc::new(rights)
    }
}

impl Rights {
    fn to(&self, access: Access) -> &KeyRanges {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }
}
