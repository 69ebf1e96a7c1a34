//! One call: its user, its flow, its memory and its deadline. Also the early permission check.
//!
//! A token or a client certificate identifies the user. While authentication is off, every client is anonymous.
//!
//! This member may lag behind the others. So a request that passes the early check is checked again on the data that it
//! uses: when a write is applied, or when a read starts. A request is rejected only after this member has caught up.

pub(crate) mod v2;

use std::sync::Arc;

use futures_util::FutureExt;
use http::{HeaderMap, HeaderName, HeaderValue};
use kv_api::error::{ApiError, Error, Unlisted};
use kv_api::method::Access;
use kv_net::Remote;
use kv_net::rpc::{Method, head};
use kv_overload::{Account, Charge, Kind, call_bytes};
use kv_state::auth::{Caller, EVERY_REVISION, Who};
use kv_state::machine::{Command, Reply};
use tokio::time::Instant;
use tracing::warn;

use self::v2::is_v2_root;
use super::logins::Tokens;
use super::member::Member;

/// Marks a request that a gateway or proxy has forwarded. The certificate of its connection does not name the client.
pub(crate) const VIA_GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// After this many election timeouts without a leader, a member checks permissions against its own data.
const LEADERLESS_ELECTIONS: u32 = 3;

/// Created once for each call, and passed to its service.
pub(crate) struct Call {
    pub(crate) member: Arc<Member>,
    pub(crate) remote: Arc<Remote>,
    pub(crate) credentials: Credentials,
    /// The client's user. It is anonymous until [`Call::authorize`] has run.
    pub(crate) who: Who,
    pub(crate) deadline: Option<Instant>,
    /// True if a denial is not logged: see [`audit::may_be_probe`](crate::audit::may_be_probe).
    pub(crate) is_probe: bool,
    /// Memory that is reserved for the response.
    pub(crate) memory: Charge,
}

impl Call {
    pub(crate) fn new(
        member: &Arc<Member>,
        remote: &Arc<Remote>,
        headers: &HeaderMap,
        deadline: Option<Instant>,
    ) -> Call {
        Call {
            member: member.clone(),
            remote: remote.clone(),
            credentials: Credentials::new(headers, Some(remote)),
            who: Who::Anonymous,
            deadline,
            is_probe: false,
            memory: remote.account().charge(Kind::Responses),
        }
    }

    /// Returns a call with the same user, which the member makes on the client's behalf.
    pub(crate) fn fork(&self) -> Call {
        Call {
            member: self.member.clone(),
            remote: self.remote.clone(),
            credentials: self.credentials.clone(),
            who: self.who.clone(),
            deadline: self.deadline,
            is_probe: false,
            memory: self.account().charge(Kind::Responses),
        }
    }

    /// The account of this call's flow. Until [`Call::enter`] has run, it is that of the connection's last call.
    pub(crate) fn account(&self) -> &Arc<Account> {
        self.memory.account()
    }

    /// Identifies the user, and checks the permission that the method requires.
    pub(crate) async fn authorize(&mut self, method: Method) -> Result<(), Error> {
        self.who = self.member.authorize(method, &self.credentials).await?;
        Ok(())
    }

    /// Assigns the call to the flow of its user and priority, and counts it. `message` is the encoded request, and
    /// `request` its charge, which moves to that flow. Fails if the flow has no memory for it.
    pub(crate) fn enter(
        &mut self,
        method: Method,
        message: &[u8],
        request: &mut Charge,
    ) -> Result<(), ApiError> {
        let user = self.who.name();
        let rules = &self.member.config.priorities;
        let certificate = self.remote.common_name.as_deref();
        let priority = rules.of(user, certificate, Some(method), message);

        let account = self.remote.enter(user, priority);
        account.flow().note_call();
        if !Arc::ptr_eq(&account, self.account()) {
            self.memory = account.charge(Kind::Responses);
        }

        let bytes = request.bytes();
        *request = account.charge(Kind::Requests);
        request.resize(bytes)
    }

    /// Like [`Call::enter`], for a stream whose service identifies the user for each request. It never waits, because
    /// a watch has to start when it arrives. If the token cannot be verified at once, the stream has no user's flow.
    pub(crate) fn enter_stream(
        &mut self,
        method: Method,
        request: &mut Charge,
    ) -> Result<(), ApiError> {
        let who = self.member.identify(&self.credentials).now_or_never();
        self.who = who.and_then(Result::ok).unwrap_or(Who::Anonymous);
        request.set(call_bytes(self.credentials.bytes()));
        let entered = self.enter(method, &[], request);
        self.who = Who::Anonymous;
        entered
    }

    /// Returns the client's identity for a log entry.
    pub(crate) fn caller(&self) -> Caller {
        Caller {
            who: self.who.clone(),
            on_behalf_of: None,
            certificate: self.remote.common_name.clone().unwrap_or_default(),
            address: self.remote.ip.clone(),
        }
    }

    /// Proposes a command with the member's rights. The change is still attributed to the client.
    pub(crate) async fn clean_up(&self, command: Command) -> Result<Reply, Error> {
        let caller = Caller {
            who: Who::Member,
            on_behalf_of: Some(self.who.name().to_string()),
            ..self.caller()
        };
        self.member.data.propose(command, caller).await
    }

    /// Proposes a command, unless the early permission check rejects it. A rejected command needs no log entry.
    pub(crate) fn submit(
        &mut self,
        command: Command,
    ) -> impl Future<Output = Result<Reply, Error>> {
        let caller = self.caller();
        self.member.data.write(command, caller, &mut self.memory)
    }

    /// Fails and raises a NOSPACE alarm if `cost` more bytes would exceed the quota.
    pub(crate) fn check_space(
        &self,
        cost: u64,
        command: impl Fn() -> Command,
    ) -> impl Future<Output = Result<(), Error>> {
        let data = &self.member.data;
        let quota = self.member.config.quota.limit();
        data.check_space(&self.who, cost, quota, command)
    }
}

/// The token and the certificate of a request. The token is not verified yet.
#[derive(Clone)]
pub(crate) struct Credentials {
    token: Option<HeaderValue>,
    remote: Option<Arc<Remote>>,
    /// True if the connection's TLS certificate has a user name, and the request was not forwarded by a gateway.
    is_certified: bool,
}

impl Credentials {
    pub(crate) fn new(headers: &HeaderMap, remote: Option<&Arc<Remote>>) -> Credentials {
        let token = head::token(headers);
        let has_name = remote.is_some_and(|remote| remote.common_name.is_some());
        Credentials {
            token: token.cloned(),
            remote: remote.cloned(),
            is_certified: has_name && !headers.contains_key(VIA_GATEWAY),
        }
    }

    /// The user name in the client's certificate.
    pub(crate) fn certificate(&self) -> Option<&str> {
        let remote = self.remote.as_ref().filter(|_| self.is_certified)?;
        remote.common_name.as_deref()
    }

    /// The header with the token, and the account of the connection.
    pub(crate) fn header(&self) -> Option<(&HeaderValue, Arc<Account>)> {
        Some((self.token.as_ref()?, self.remote.as_ref()?.account()))
    }

    /// The size of the token in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.token.as_ref().map_or(0, HeaderValue::len)
    }

    /// The token, without the prefix `Bearer`. It is empty, and thus invalid, if it is not UTF-8.
    fn token(&self) -> Option<&str> {
        let token = self.token.as_ref()?.as_bytes();
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        Some(str::from_utf8(token).unwrap_or_default())
    }
}

impl Member {
    /// Identifies the user of a call, and checks the permission that its method requires.
    pub(crate) async fn authorize(
        &self,
        method: Method,
        credentials: &Credentials,
    ) -> Result<Who, Error> {
        use Method::*;
        let who = self.authorize_v3(method, credentials).await?;

        // Snapshots and new members get the v2 keys. A client that enables v3 authentication can get them as its root.
        // Their hash could confirm a guess.
        let reveals_v2_keys = matches!(
            method,
            Snapshot | Hash | MemberAdd | MemberUpdate | AuthEnable | Follow
        );
        if reveals_v2_keys {
            Box::pin(self.allow_v2_keys(method, credentials, &who)).await?;
        }
        Ok(who)
    }

    /// Requires a root user of the v3 API if that has authentication. Otherwise requires one of the v2 API, if that has.
    async fn allow_v2_keys(
        &self,
        method: Method,
        credentials: &Credentials,
        who: &Who,
    ) -> Result<(), Error> {
        // The other methods have caught up already. No v2 user is checked when an entry is applied.
        if method.access() != Access::RootUpToDate {
            self.node.read_index().await?;
        }
        if self.data.check_root(who)? || is_v2_root(self, credentials).await {
            Ok(())
        } else {
            Err(Unlisted::NeedsV2Root.into())
        }
    }

    async fn authorize_v3(&self, method: Method, credentials: &Credentials) -> Result<Who, Error> {
        use Method::*;
        // Box the futures that few calls need, so that they do not enlarge the future of every anonymous call.
        if method.access() == Access::RootUpToDate {
            Box::pin(self.update_permissions(method)).await?;
        }

        // Logins and health checks also work with an invalid token.
        let is_open = matches!(
            method,
            Authenticate | HealthCheck | HealthList | HealthWatch
        );
        if is_open || !self.data.needs_user(credentials.token()) {
            return Ok(Who::Anonymous);
        }

        let who = Box::pin(self.identify(credentials)).await?;
        match method.access() {
            Access::Anyone | Access::PerRequest => {}
            Access::User => self.data.allow_user(&who).await?,
            Access::Root => self.data.allow_root(&who).await?,
            Access::RootUpToDate => self.data.check_root(&who).map(drop)?,
        }
        Ok(who)
    }

    /// Waits until this member has applied all earlier changes of users and roles. Without a quorum, it continues with its
    /// own data, so that an operator can still take a backup. Only a member with authentication first waits for the
    /// quorum to return.
    async fn update_permissions(&self, method: Method) -> Result<(), Error> {
        let election = self.node.timing().election;
        let has_lost_quorum = self.node.leaderless_time() >= election;
        let has_auth = || self.data.is_auth_enabled() || v2::is_enabled(self);
        if has_lost_quorum && !has_auth() {
            return Ok(());
        }

        let timeout = election * LEADERLESS_ELECTIONS;
        let newest = self.node.read_index();
        tokio::pin!(newest);
        let updated = loop {
            match tokio::time::timeout(timeout, &mut newest).await {
                Ok(updated) => break updated,
                Err(_) if self.node.has_leader() => {}
                Err(_) => break Err(ApiError::NoLeader.into()),
            }
        };

        if updated.is_ok() || self.node.has_leader() {
            return updated;
        }
        warn!(
            method = method.path(),
            "no quorum: checking permissions against this member's own data, which may be stale"
        );
        Ok(())
    }

    /// Verifies credentials, and returns their user.
    pub(crate) async fn identify(&self, credentials: &Credentials) -> Result<Who, Error> {
        if !self.data.needs_user(credentials.token()) {
            return Ok(Who::Anonymous);
        }

        let Some(token) = credentials.token() else {
            let name = credentials.certificate();
            return Ok(name.map_or(Who::Anonymous, |name| Who::user(name, EVERY_REVISION)));
        };

        let known = match &self.logins.tokens {
            Tokens::Off => None,
            Tokens::Simple => self.data.bearer(token).await?,
            Tokens::Signed(jwt) => {
                let now = self.node.clock().wall_ms();
                if jwt.has_seen(token) {
                    jwt.bearer(token, now)
                } else {
                    // Verify on a blocking thread: it is slow, even for an invalid signature.
                    let shared = credentials.clone();
                    let client = credentials.remote.as_ref().map(|remote| remote.account());
                    let client = client.unwrap_or_default();
                    jwt.run(&client, move |jwt| jwt.bearer(shared.token()?, now))
                        .await
                }
            }
        };

        // While authentication is disabled, an unknown token is not an error: the client is anonymous.
        let anonymous = || (!self.data.is_auth_enabled()).then_some(Who::Anonymous);
        Ok(known.or_else(anonymous).ok_or(ApiError::InvalidAuthToken)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_token_header_overrides_all_others() {
        type Given = &'static [(&'static str, &'static str)];
        let cases: &[(Given, Option<&str>)] = &[
            (&[], None),
            (&[("token", "a")], Some("a")),
            (&[("token", "Bearer a")], Some("a")),
            (&[("token", "bearer a")], Some("bearer a")),
            (&[("authorization", "Bearer a")], Some("a")),
            (&[("authorization", "b"), ("token", "a")], Some("a")),
            (&[("token", "a"), ("token", "b")], Some("a")),
            (&[("token", ""), ("authorization", "b")], Some("")),
        ];
        for (given, token) in cases {
            let mut headers = HeaderMap::new();
            for (name, value) in *given {
                headers.append(*name, HeaderValue::from_str(value).expect("a header value"));
            }
            let credentials = Credentials::new(&headers, None);
            assert_eq!(credentials.token(), *token, "{given:?}");
        }
    }
}
