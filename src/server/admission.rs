//! Who makes a request, and a first look at whether they may.
//!
//! A token stands for a user who has shown its password, a certificate for whoever its authority says. While
//! authentication is off, nobody is asked.
//!
//! This member may be behind the others. What it allows is decided again where it counts: when a write is applied, and
//! on the very state that is read. What it refuses, it refuses only once it has caught up with what was answered before.

use http::Extensions;
use http::HeaderMap;
use tracing::warn;

use super::caller::Claim;
use super::logins::Tokens;
use super::logins::letters;
use super::member::Member;
use crate::auth::Caller;
use crate::auth::EVERY_REVISION;
use crate::auth::Who;
use crate::auth::tokens;
use crate::error::ApiError;
use crate::error::Error;
use crate::error::Unlisted;
use crate::machine::Command;
use crate::machine::Machine;
use crate::machine::Reply;
use crate::net::memory::Charge;
use crate::net::memory::Kind;
use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::kvpb;
use crate::rpc::Access;
use crate::rpc::Method;
use crate::util::turns::blocking;

/// How long a member may be without a leader before it decides by itself, in election time-outs.
const LEADERLESS_ELECTIONS: u32 = 3;

/// What may be asked with any token, or a bad one: whether the member lives, and for a better token.
fn is_open(method: Method) -> bool {
    use Method::*;
    matches!(
        method,
        Authenticate | HealthCheck | HealthList | HealthWatch
    )
}

impl Member {
    /// Applies the rule of a method to a call, and notes who makes it among the extensions of its request.
    pub async fn let_in(
        &self,
        method: Method,
        headers: &HeaderMap,
        extensions: &mut Extensions,
    ) -> Result<(), Error> {
        if method.access() == Access::RootNow {
            Box::pin(self.learn_rights(method)).await?;
        }
        if !self.node.machine().auth.is_enabled() || is_open(method) {
            return Ok(());
        }
        let claim = Claim::new(headers, extensions);
        // Boxed, so that a call does not carry the room for it.
        let who = Box::pin(self.identify(&claim)).await?;
        match method.access() {
            Access::Anyone | Access::Asked => {}
            Access::User => self.allow(|machine| machine.auth.check_user(&who)).await?,
            Access::Root => self.allow(|machine| machine.auth.check_root(&who)).await?,
            Access::RootNow => self.node.machine().auth.check_root(&who)?,
        }
        extensions.insert(who);
        Ok(())
    }

    /// Waits until this member knows everybody whose rights were changed before now. One that has lost the others has to
    /// be backed up all the same, so there it counts what is known here.
    async fn learn_rights(&self, method: Method) -> Result<(), Error> {
        let patience = self.node.timing().election * LEADERLESS_ELECTIONS;
        let newest = self.node.read_index();
        tokio::pin!(newest);
        let learned = loop {
            match tokio::time::timeout(patience, &mut newest).await {
                Ok(learned) => break learned,
                Err(_) if self.node.has_leader() => {}
                Err(_) => break Err(ApiError::NoLeader.into()),
            }
        };
        if learned.is_ok() || self.node.has_leader() {
            return learned;
        }
        warn!(
            method = method.path(),
            "no quorum: checking permissions against this member's own data, which may be stale"
        );
        Ok(())
    }

    /// Finds out who somebody is. While authentication is off, everybody is nobody.
    pub async fn identify(&self, claim: &Claim) -> Result<Who, Error> {
        if !self.node.machine().auth.is_enabled() {
            return Ok(Who::Nobody);
        }
        let Some(token) = claim.token() else {
            let name = claim.certificate();
            return Ok(name.map_or(Who::Nobody, |name| Who::user(name, EVERY_REVISION)));
        };
        let known = match &self.logins.tokens {
            Tokens::Off => None,
            Tokens::Simple => self.bearer(&token).await?,
            Tokens::Signed(jwt) => {
                let (jwt, now) = (jwt.clone(), self.node.clock().wall_ms());
                match jwt.has_seen(&token) {
                    true => jwt.bearer(&token, now),
                    // Signatures take their time, also wrong ones.
                    false => {
                        let token = token.into_owned();
                        blocking(move || jwt.bearer(&token, now)).await
                    }
                }
            }
        };
        Ok(known.ok_or(ApiError::InvalidAuthToken)?)
    }

    /// Whose simple token this is. Another member may have given it out a moment ago.
    async fn bearer(&self, token: &str) -> Result<Option<Who>, Error> {
        let find = || {
            let now = self.node.clock().uptime();
            self.node.machine().auth.bearer(token, now)
        };
        let known = find();
        let applied = self.node.applied().borrow().index;
        if known.is_some() || tokens::index(token).is_none_or(|index| index < applied) {
            return Ok(known);
        }
        self.node.read_index().await?;
        Ok(find())
    }

    /// Checks a password, and answers with a token.
    pub async fn authenticate(
        &self,
        request: AuthenticateRequest,
        caller: Caller,
    ) -> Result<String, Error> {
        let AuthenticateRequest { name, password } = request;
        loop {
            self.node.read_index().await?;
            let secret = self.node.machine().auth.secret(&name)?;
            let revision = secret.revision;
            let passwords = &self.logins.passwords;
            let checked = passwords.check(&caller.address, password.clone(), secret);
            if !checked.await? {
                warn!("user-name" = name, "invalid authentication request");
                return Err(ApiError::AuthFailed.into());
            }
            match self.give_token(&name, revision, &caller).await {
                // The password was changed while it was checked.
                Err(Error::Api(ApiError::AuthOldRevision)) => {}
                answer => return answer,
            }
        }
    }

    async fn give_token(
        &self,
        name: &str,
        revision: u64,
        caller: &Caller,
    ) -> Result<String, Error> {
        match &self.logins.tokens {
            Tokens::Off => Err(ApiError::AuthFailed.into()),
            Tokens::Signed(jwt) => {
                let (jwt, now) = (jwt.clone(), self.node.clock().wall_ms());
                let name = name.to_string();
                blocking(move || jwt.sign(&name, revision, now)).await
            }
            Tokens::Simple => {
                let command = Command::Authenticate(kvpb::AuthenticateRequest {
                    name: name.to_string(),
                    simple_token: letters(),
                });
                let caller = Caller {
                    who: Who::user(name, revision),
                    ..caller.clone()
                };
                match self.node.propose(command, caller).await? {
                    Reply::Authenticate(token) => Ok(token),
                    other => unreachable!("the reply to a login is {other:?}"),
                }
            }
        }
    }

    /// Has a command applied for somebody, if that would be allowed now.
    pub async fn submit(&self, command: Command, caller: Caller) -> Result<Reply, Error> {
        let mut memory = self.node.limits().memory.charge(Kind::Responses);
        self.submit_for(command, caller, &mut memory).await
    }

    /// The same for a command whose reply can be large. `memory` then covers it.
    pub async fn submit_for(
        &self,
        command: Command,
        caller: Caller,
        memory: &mut Charge,
    ) -> Result<Reply, Error> {
        if self.node.misses_entries() {
            // After this error, clients retry on another member.
            return Err(Unlisted::NotSent.into());
        }
        let allowed = |machine: &Machine| machine.check_access(&caller.who, &command);
        if allowed(&self.node.machine()).is_err() {
            Box::pin(self.allow(allowed)).await?;
        }
        self.node.propose_for(command, caller, memory).await
    }

    /// Refuses what `check` refuses, also on the newest state.
    pub async fn allow(
        &self,
        check: impl Fn(&Machine) -> Result<(), ApiError>,
    ) -> Result<(), Error> {
        let refused = check(&self.node.machine());
        if refused.is_ok() {
            return Ok(());
        }
        match self.node.read_index().await {
            Ok(()) => Ok(check(&self.node.machine())?),
            // Without a leader there is nothing newer to be had.
            Err(_) => Ok(refused?),
        }
    }

    /// Lets on whoever may change the cluster, where no entry of the log is asked again. Who has lost that right
    /// elsewhere has lost it here, also if authentication was turned on there a moment ago.
    pub async fn allow_root(&self, who: &Who) -> Result<(), Error> {
        self.node.read_index().await?;
        Ok(self.node.machine().auth.check_root(who)?)
    }
}
