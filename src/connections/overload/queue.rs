//! The fair queue. It has neither tasks nor a clock.
//!
//! This is start-time fair queueing on two levels: flows, and the accounts of each flow. The next item belongs to the
//! one that has spent least. One that was idle starts at the amount of the one that was served last. So it goes first,
//! but has saved no credit.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use foldhash::fast::FixedState;

use super::Account;

/// A level remembers what this many idle members have spent, and as many more as it has waiting ones.
const IDLE_MEMBERS: usize = 64;

/// The items of one account.
type Items<T> = VecDeque<(Arc<Account>, T)>;

/// Orders items by what their flows and accounts have [spent](FairQueue::spend). The items of one account keep their
/// order.
pub struct FairQueue<T> {
    flows: Level<Level<Items<T>>>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue::new()
    }
}

impl<T> FairQueue<T> {
    pub const fn new() -> FairQueue<T> {
        FairQueue {
            flows: Level::new(),
            len: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn push(&mut self, account: Arc<Account>, item: T) {
        let items = self.flows.join(account.flow.id).join(account.id);
        items.push_back((account, item));
        self.len += 1;
    }

    /// Returns the next item of each flow, in fair order.
    pub(crate) fn heads(&self) -> impl Iterator<Item = &(Arc<Account>, T)> {
        let flows = self.flows.waiting();
        flows.filter_map(|accounts| accounts.waiting().next()?.front())
    }

    /// Takes the next item. The caller then spends its cost.
    pub fn pop(&mut self) -> Option<(Arc<Account>, T)> {
        self.pop_if(|_, _| true)
    }

    /// Offers the next item of each flow to `accept`, in fair order, and takes the first that it accepts.
    pub fn pop_if(
        &mut self,
        mut accept: impl FnMut(&Arc<Account>, &T) -> bool,
    ) -> Option<(Arc<Account>, T)> {
        let (account, _) = self.heads().find(|(account, item)| accept(account, item))?;
        let flow = account.flow.id;
        let account = account.id;

        let accounts = self.flows.queue_of(flow);
        let items = accounts.queue_of(account);
        let next = items.pop_front();
        let has_more = !items.is_empty();

        accounts.served(account, has_more);
        let has_more = !accounts.order.is_empty();
        self.flows.served(flow, has_more);
        self.len -= 1;
        next
    }

    /// Records that `account` has used `cost` units of the resource. Nothing counts while the queue is empty, because
    /// no item was delayed.
    pub fn spend(&mut self, account: &Account, cost: u64) {
        if self.is_empty() {
            return;
        }

        let flow = &account.flow;
        let price = cost.saturating_mul(flow.priority.price());
        self.flows.spend(flow.id, price).spend(account.id, cost);
    }

    /// Removes the items for which `keep` returns false.
    pub fn retain(&mut self, mut keep: impl FnMut(&T) -> bool) {
        let mut len = 0;
        self.flows.retain(|accounts| {
            accounts.retain(|items| {
                items.retain(|(_, item)| keep(item));
                len += items.len();
                !items.is_empty()
            });
            !accounts.order.is_empty()
        });
        self.len = len;
    }
}

/// Flows or accounts, by their IDs. Each has a queue `Q`.
struct Level<Q> {
    members: HashMap<u64, Member<Q>, FixedState>,
    /// The IDs of the members with items, by what they have spent and then by their tickets.
    order: BTreeMap<(u64, u64), u64>,
    /// What the member that was served last had spent before.
    now: u64,
    last_ticket: u64,
}

#[derive(Default)]
struct Member<Q> {
    spent: u64,
    /// `None` while the member has no items.
    ticket: Option<u64>,
    queue: Q,
}

impl<Q> Default for Level<Q> {
    fn default() -> Level<Q> {
        Level::new()
    }
}

impl<Q> Level<Q> {
    const fn new() -> Level<Q> {
        Level {
            members: HashMap::with_hasher(FixedState::with_seed(0)),
            order: BTreeMap::new(),
            now: 0,
            last_ticket: 0,
        }
    }

    fn waiting(&self) -> impl Iterator<Item = &Q> {
        self.order.values().map(|id| &self.members[id].queue)
    }

    fn queue_of(&mut self, id: u64) -> &mut Q {
        &mut self.members.get_mut(&id).expect("it waits").queue
    }

    /// Moves a member behind the others that have spent as much, or out of the order.
    fn served(&mut self, id: u64, has_more: bool) {
        let member = self.members.get_mut(&id).expect("it waits");
        let ticket = member.ticket.take().expect("it waits");
        self.order.remove(&(member.spent, ticket));
        self.now = self.now.max(member.spent);

        if has_more {
            self.last_ticket += 1;
            member.ticket = Some(self.last_ticket);
            self.order.insert((member.spent, self.last_ticket), id);
        }
    }

    /// Takes the members out of the order for whose queues `has_items` returns false.
    fn retain(&mut self, mut has_items: impl FnMut(&mut Q) -> bool) {
        self.order.retain(|_, id| {
            let member = self.members.get_mut(id).expect("it waits");
            member.ticket = member.ticket.filter(|_| has_items(&mut member.queue));
            member.ticket.is_some()
        });
    }
}

impl<Q: Default> Level<Q> {
    /// Puts a member into the order, unless it is there. The caller adds an item to the returned queue.
    fn join(&mut self, id: u64) -> &mut Q {
        self.forget_idle();
        let member = self.members.entry(id).or_default();
        if member.ticket.is_none() {
            self.last_ticket += 1;
            member.ticket = Some(self.last_ticket);
            member.spent = member.spent.max(self.now);
            self.order.insert((member.spent, self.last_ticket), id);
        }
        &mut member.queue
    }

    fn spend(&mut self, id: u64, cost: u64) -> &mut Q {
        self.forget_idle();
        let member = self.members.entry(id).or_default();
        match member.ticket {
            Some(ticket) => {
                self.order.remove(&(member.spent, ticket));
                member.spent = member.spent.saturating_add(cost);
                self.order.insert((member.spent, ticket), id);
            }
            None => member.spent = member.spent.max(self.now).saturating_add(cost),
        }
        &mut member.queue
    }

    fn forget_idle(&mut self) {
        if self.members.len() > 2 * self.order.len() + IDLE_MEMBERS {
            self.members.retain(|_, member| member.ticket.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_runtime::testing::seed::test_seed;

    use super::*;
    use crate::Priority;
    use crate::Priority::*;
    use crate::testing::{account, budget};

    fn accounts<const N: usize>(flows: [(&str, Priority); N]) -> [Arc<Account>; N] {
        let budget = budget(1 << 20);
        flows.map(|(user, priority)| account(budget, user, priority))
    }

    /// Keeps all accounts waiting with items of the given costs. Returns the percentage of the resource that each gets.
    fn shares<const N: usize>(flows: [(&str, Priority); N], costs: [u64; N]) -> [u64; N] {
        let (accounts, mut queue, mut used) = (accounts(flows), FairQueue::new(), [0; N]);
        for (number, account) in accounts.iter().enumerate() {
            queue.push(account.clone(), number);
        }
        for _ in 0..50_000 {
            let (account, number) = queue.pop().expect("all accounts wait");
            queue.push(account.clone(), number);
            queue.spend(&account, costs[number]);
            used[number] += costs[number];
        }
        let total: u64 = used.iter().sum();
        used.map(|used| (100 * used + total / 2) / total)
    }

    #[test]
    fn flows_share_equally_whatever_their_items_cost() {
        assert_eq!(shares([("a", Normal), ("b", Normal)], [1, 100]), [50, 50]);
    }

    #[test]
    fn connections_divide_the_share_of_their_flow() {
        let flows = [("a", Normal), ("a", Normal), ("b", Normal)];
        assert_eq!(shares(flows, [1, 30, 7]), [25, 25, 50]);
    }

    #[test]
    fn priorities_share_as_sixteen_to_four_to_one() {
        let flows = [("a", High), ("a", Normal), ("a", Low)];
        assert_eq!(shares(flows, [5, 5, 5]), [76, 19, 5]);
    }

    #[test]
    fn an_idle_flow_goes_first_but_has_saved_no_credit() {
        let [busy, idle] = accounts([("busy", Normal), ("idle", Normal)]);
        let mut queue = FairQueue::new();
        let serve = |queue: &mut FairQueue<char>, count| -> String {
            let next = |_| {
                let (account, name) = queue.pop().expect("an item");
                queue.spend(&account, 1);
                name
            };
            (0..count).map(next).collect()
        };
        (0..100).for_each(|_| queue.push(busy.clone(), 'b'));
        serve(&mut queue, 50);
        (0..10).for_each(|_| queue.push(idle.clone(), 'i'));
        assert_eq!(serve(&mut queue, 6), "ibibib");
    }

    #[test]
    fn a_refused_flow_does_not_block_the_others() {
        let [large, small] = accounts([("large", Normal), ("small", Normal)]);
        let mut queue = FairQueue::new();
        for (account, size) in [(&large, 9), (&large, 1), (&small, 2)] {
            queue.push(account.clone(), size);
        }
        let mut next = || queue.pop_if(|_, size| *size < 5).map(|(_, size)| size);
        assert_eq!([next(), next()], [Some(2), None]);
    }

    #[test]
    fn connections_that_have_left_are_forgotten() {
        let (budget, mut queue) = (budget(1 << 20), FairQueue::new());
        for number in 0..1000 {
            queue.push(account(budget, &number.to_string(), Normal), ());
            queue.pop();
        }
        assert!(queue.flows.members.len() <= IDLE_MEMBERS + 1);
    }

    /// The model is one list for each account.
    #[test]
    fn each_item_leaves_once_and_in_the_order_of_its_account() {
        let mut random = fastrand::Rng::with_seed(test_seed());
        let budget = budget(1 << 20);
        let new = |number: usize| account(budget, &(number % 90).to_string(), Normal);
        let accounts: Vec<_> = (0..200).map(new).collect();
        let (mut queue, mut model) = (FairQueue::new(), vec![VecDeque::new(); accounts.len()]);
        for item in 0..50_000 {
            let number = random.usize(..accounts.len());
            match random.u8(..100) {
                0 => {
                    queue.retain(|(_, item)| item % 3 != 0);
                    for items in &mut model {
                        items.retain(|item| item % 3 != 0);
                    }
                }
                1..20 => queue.spend(&accounts[number], random.u64(..1000)),
                20..60 => {
                    queue.push(accounts[number].clone(), (number, item));
                    model[number].push_back(item);
                }
                _ => match queue.pop() {
                    Some((_, (number, item))) => assert_eq!(model[number].pop_front(), Some(item)),
                    None => assert!(model.iter().all(VecDeque::is_empty)),
                },
            }
            assert_eq!(queue.len(), model.iter().map(VecDeque::len).sum::<usize>());
        }
    }
}
