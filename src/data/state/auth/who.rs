//! The identity of a caller, as permission checks need it.

use kv_api::kvpb::RequestHeader;

/// The sender of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Who {
    /// An anonymous client.
    #[default]
    Anonymous,
    User(AuthInfo),
    /// A member of the cluster itself. It has all permissions.
    Member,
}

/// An authenticated user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuthInfo {
    pub name: String,
    /// The auth revision at which the user was authenticated. A later password change invalidates the identity.
    pub revision: u64,
    /// True for a JWT. As in etcd, a JWT gives no access to keys after any change of users or roles.
    pub signed: bool,
}

/// The auth revision of a user that a certificate identifies. Such an identity stays valid when passwords change.
pub const EVERY_REVISION: u64 = u64::MAX;

impl Who {
    /// Creates the identity of a user. A name from a certificate may be empty, and such a user has no permissions.
    pub fn user(name: impl Into<String>, revision: u64) -> Who {
        Who::User(AuthInfo {
            name: name.into(),
            revision,
            signed: false,
        })
    }

    /// The name of the user; empty for an anonymous client or a member.
    pub fn name(&self) -> &str {
        match self {
            Who::User(user) => &user.name,
            Who::Anonymous | Who::Member => "",
        }
    }

    /// The auth revision at which the user was authenticated; 0 for an anonymous client or a member.
    pub fn revision(&self) -> u64 {
        match self {
            Who::User(user) => user.revision,
            Who::Anonymous | Who::Member => 0,
        }
    }

    /// Returns this identity for use in a long-lived stream. Unlike a JWT, it stays valid when users or roles change,
    /// unless the user's password changes.
    pub fn without_expiry(mut self) -> Who {
        if let Who::User(user) = &mut self {
            user.signed = false;
        }
        self
    }

    /// Reads the identity from the header of a proposal.
    pub fn of(header: &RequestHeader) -> Who {
        match (header.member, header.auth_revision) {
            (true, _) => Who::Member,
            (false, 0) => Who::Anonymous,
            (false, revision) => Who::user(&header.username, revision),
        }
    }

    /// The header of a proposal by this caller.
    pub fn header(&self, id: u64) -> RequestHeader {
        RequestHeader {
            id,
            username: self.name().to_string(),
            auth_revision: self.revision(),
            member: *self == Who::Member,
            from_etcd: false,
            from_etcd_3_4: false,
            generation: 0,
        }
    }
}

/// The identity and address of the sender of a proposal. They are stored in the log entry, and the permissions are
/// checked when it is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub who: Who,
    /// Set if the member makes this change for a user, but with the member's own permissions: the name of that user. An
    /// example is the cleanup after a cancelled call.
    pub on_behalf_of: Option<String>,
    pub certificate: String,
    pub address: String,
}

impl Caller {
    /// Returns the caller for a proposal that the member makes itself, and not for a client.
    pub fn member() -> Caller {
        Caller {
            who: Who::Member,
            ..Caller::default()
        }
    }
}
