//! The client at the other end of a connection.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::{Bytes, BytesMut};
use http_body::Body;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tracing::warn;

use crate::connections::Slot;
use crate::{Account, BUDGET, Flow, FlowOwner, Kind, Priority, Progress};

/// A connection keeps this many idle accounts, so that the fair queues remember what a user has spent between its calls.
const IDLE_ACCOUNTS: usize = 64;

/// The accounts of a connection. That of a proxy lasts, and carries the calls of ever new users.
struct Accounts {
    by_flow: BTreeMap<(FlowOwner, Priority), Arc<Account>>,
    /// The number of accounts that were in use at the last sweep. The next sweep waits until there are twice as many.
    kept: usize,
}

impl Accounts {
    /// Each call, charge and queued item has a reference to its account, which therefore stays.
    fn forget_idle(&mut self) {
        if self.by_flow.len() > IDLE_ACCOUNTS + 2 * self.kept {
            self.by_flow
                .retain(|_, account| Arc::strong_count(account) > 1);
            self.kept = self.by_flow.len();
        }
    }
}

pub struct Remote {
    pub address: String,
    /// The address without its port. Empty for a Unix socket.
    pub ip: String,
    /// Whether the connection is encrypted.
    pub is_secure: bool,
    /// The user in the client's certificate, with `--client-cert-auth`. Empty if the certificate names no user.
    pub common_name: Option<String>,
    /// The account of ordinary calls without a user. It also pays for a request while that arrives.
    pub anonymous: Arc<Account>,
    /// The account of the last call.
    pub(crate) current: ArcSwap<Account>,
    accounts: Mutex<Accounts>,
    progress: Arc<Progress>,
    /// Counts the connection as open, also after an upgrade to another protocol.
    slot: Option<Arc<Slot>>,
}

impl Remote {
    pub fn new(address: String) -> Arc<Remote> {
        Remote::accepted(address, None)
    }

    pub fn accepted(address: String, slot: Option<Arc<Slot>>) -> Arc<Remote> {
        Remote::build(address, false, None, slot)
    }

    /// Returns the same client after its TLS handshake.
    pub fn secure(&self, common_name: Option<String>) -> Arc<Remote> {
        Remote::build(self.address.clone(), true, common_name, self.slot.clone())
    }

    fn build(
        address: String,
        is_secure: bool,
        common_name: Option<String>,
        slot: Option<Arc<Slot>>,
    ) -> Arc<Remote> {
        let ip = address
            .parse()
            .map(|socket: SocketAddr| socket.ip().to_canonical().to_string());
        let identity = match common_name.clone().filter(|name| !name.is_empty()) {
            Some(name) => FlowOwner::Certificate(name),
            None => FlowOwner::Address(ip.clone().unwrap_or_else(|_| address.clone())),
        };

        let key = (identity.clone(), Priority::Normal);
        let progress = Arc::<Progress>::default();
        let flow = Flow::of(identity, Priority::Normal, &BUDGET);
        let account = Arc::new(Account::new(flow, progress.clone()));

        Arc::new(Remote {
            address,
            ip: ip.unwrap_or_default(),
            is_secure,
            common_name,
            anonymous: account.clone(),
            current: ArcSwap::new(account.clone()),
            accounts: Mutex::new(Accounts {
                by_flow: BTreeMap::from([(key, account)]),
                kept: 0,
            }),
            progress,
            slot,
        })
    }

    /// Returns the account of the connection's last call. It pays for all work whose call is not known yet, such as
    /// reading the socket.
    pub fn account(&self) -> Arc<Account> {
        self.current.load_full()
    }

    /// Returns the account for a call of a verified `user`, or of no user if that is empty.
    pub fn enter(&self, user: &str, priority: Priority) -> Arc<Account> {
        let last = self.account();
        let is_same = match last.flow().identity() {
            FlowOwner::User(name) => name == user,
            _ => user.is_empty(),
        };
        if is_same && last.flow().priority() == priority {
            return last;
        }

        let identity = match user {
            "" => self.anonymous.flow().identity().clone(),
            name => FlowOwner::User(name.into()),
        };

        let mut accounts = self.accounts.lock();
        accounts.forget_idle();
        let account = accounts.by_flow.entry((identity.clone(), priority));
        let account = account.or_insert_with(|| {
            let flow = Flow::of(identity, priority, &BUDGET);
            Arc::new(Account::new(flow, self.progress.clone()))
        });
        self.current.store(account.clone());
        account.clone()
    }

    /// Reads a whole request body. Returns `None` if it breaks off, exceeds `most` bytes, or lacks memory.
    pub async fn read(
        &self,
        mut body: impl Body<Data = Bytes> + Unpin,
        most: usize,
    ) -> Option<Bytes> {
        let mut bytes = BytesMut::new();
        let mut charge = self.account().charge(Kind::Requests);
        while let Some(frame) = body.frame().await {
            bytes.extend_from_slice(&frame.ok()?.into_data().unwrap_or_default());
            if bytes.len() > most || charge.resize(bytes.len()).is_err() {
                return None;
            }
        }
        Some(charge.attach(bytes.freeze()))
    }

    /// Returns once the connection has to be closed, because its client does not read the memory that others lack.
    pub async fn stalled(&self) {
        let flows_hold = || {
            let accounts = self.accounts.lock();
            let held = accounts
                .by_flow
                .values()
                .map(|account| account.held_by_flow());
            held.max().unwrap_or(0)
        };
        self.account().stalled(flows_hold).await;

        warn!(
            remote = self.address,
            client = %self.account().flow().identity(),
            "closing a connection: the client does not read its responses, and others wait for their memory; check this client, or raise --memory-limit"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_belongs_to_its_user_or_else_its_certificate_or_else_its_address() {
        let plain = Remote::new("[::ffff:10.0.0.1]:7".into());
        let cases = [
            (plain.secure(Some("ci".into())), "alice", "user:alice"),
            (plain.secure(Some("ci".into())), "", "cert:ci"),
            (plain.secure(Some(String::new())), "", "10.0.0.1"),
            (Remote::new("@".into()), "", "@"),
        ];
        for (remote, user, identity) in cases {
            let first = remote.enter(user, Priority::Low);
            remote.enter("bob", Priority::Low);
            let again = remote.enter(user, Priority::Low);
            assert!(Arc::ptr_eq(&first, &again) && Arc::ptr_eq(&first, &remote.account()));
            assert_eq!(first.flow().identity().to_string(), identity);
        }
    }

    #[test]
    fn users_that_have_left_are_forgotten_unless_they_hold_memory() {
        let remote = Remote::new("10.0.0.1:7".into());
        let enter = |user: &str| remote.enter(user, Priority::Normal);
        let _held = enter("holder").try_charge(Kind::Responses, 100);

        let users = (0..1000).map(|number| Arc::downgrade(&enter(&number.to_string())));
        let mut users = Vec::from_iter(users);
        users.retain(|account| account.strong_count() > 0);
        assert!(users.len() < 2 * IDLE_ACCOUNTS, "{}", users.len());

        assert_eq!(enter("holder").used(Kind::Responses), 100);
        assert!(Arc::ptr_eq(&enter(""), &remote.anonymous));
    }
}
