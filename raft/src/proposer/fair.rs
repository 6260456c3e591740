//! Start-time fair queuing (Goyal, Vin and Cheng, SIGCOMM 1996).
//!
//! Each item belongs to a *flow*, such as the commands of one client. The queue keeps a virtual
//! clock, which advances as items are taken. Each item gets a start time on that clock, and the
//! earliest item is served first. A new item starts at the current virtual time or when the
//! previous item of its flow finishes, whichever is later. An item's finish time is its start time
//! plus its cost. So a flow with few items is served next, a flow with many items waits behind its
//! own backlog, and each flow keeps its order. With one flow, this is a plain FIFO queue.
//!
//! A flow that has used no more than its fair share is *sparse*, as in FQ-CoDel (RFC 8290). Its
//! item starts at the current virtual time, and goes before the items of busy flows with the same
//! start. So the head of the queue shows whether a sparse flow is waiting.

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;

/// Maximum number of idle flows (flows with no queued item) to remember. It must exceed the number
/// of flows that can have commands in flight at once. A flow that is forgotten too early counts as
/// new, so it is served first again and again while other flows wait.
const IDLE_FLOWS_MAX: usize = 16 * 1024;

/// A queue of items `T` that serves all flows fairly. A flow consists of the items that share a key
/// `K`.
pub struct FairQueue<K, T> {
    waiting: BTreeMap<QueuePosition, QueuedItem<K, T>>,
    flows: HashMap<K, Flow>,
    /// Virtual start time of the item that was most recently taken from the queue.
    virtual_time: u64,
    /// Orders items with the same start time: first come, first served.
    sequence: u64,
}

/// The place of an item in the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct QueuePosition {
    start: u64,
    /// Whether the item's flow has used more than its fair share. Such items sort last among items
    /// with the same `start`.
    is_busy: bool,
    sequence: u64,
}

/// The unique key of a queued item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ticket(QueuePosition);

struct QueuedItem<K, T> {
    flow: K,
    cost: u64,
    value: T,
}

#[derive(Default)]
struct Flow {
    /// The virtual time at which the flow's last item finishes.
    finish: u64,
    /// Total cost of the flow's queued items.
    waiting: u64,
}

impl<K, T> Default for FairQueue<K, T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new(), flows: HashMap::new(), virtual_time: 0, sequence: 0 }
    }
}

impl<K: Copy + Eq + Hash, T> FairQueue<K, T> {
    /// Returns whether no item is queued.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the total cost of a flow's queued items.
    pub fn queued_cost(&self, flow: K) -> u64 {
        self.flows.get(&flow).map_or(0, |flow| flow.waiting)
    }

    /// Adds an item, and returns a ticket with which the caller can withdraw the item.
    pub fn push(&mut self, flow: K, cost: u64, value: T) -> Ticket {
        let usage = self.flows.entry(flow).or_default();
        let start = self.virtual_time.max(usage.finish);
        let is_busy = usage.finish > self.virtual_time;
        usage.finish = start + cost;
        usage.waiting += cost;

        self.sequence += 1;
        let position = QueuePosition { start, is_busy, sequence: self.sequence };
        self.waiting.insert(position, QueuedItem { flow, cost, value });
        Ticket(position)
    }

    /// Removes an item if it is still queued. If the item was the newest one in its flow, the flow
    /// is no longer charged for the item's cost.
    pub fn withdraw(&mut self, ticket: Ticket) -> Option<T> {
        let Ticket(position) = ticket;
        let item = self.waiting.remove(&position)?;

        if let Some(flow) = self.flows.get_mut(&item.flow) {
            flow.waiting -= item.cost;
            let was_newest = flow.finish == position.start + item.cost;
            if was_newest {
                flow.finish = position.start;
            }
        }

        Some(item.value)
    }

    /// Returns the next item.
    pub fn peek(&self) -> Option<&T> {
        self.waiting.first_key_value().map(|(_, next)| &next.value)
    }

    /// Returns the next item, but only if the item's flow is within its fair share. Checking the
    /// head of the queue is enough, because the items of such flows always sort first.
    pub fn peek_if_within_fair_share(&self) -> Option<&T> {
        let (position, next) = self.waiting.first_key_value()?;
        if position.is_busy { None } else { Some(&next.value) }
    }

    /// Removes and returns the next item.
    pub fn pop(&mut self) -> Option<T> {
        let (position, next) = self.waiting.pop_first()?;
        self.virtual_time = position.start;
        if let Some(flow) = self.flows.get_mut(&next.flow) {
            flow.waiting -= next.cost;
        }

        if self.waiting.is_empty() {
            // Forget the past usage of all flows, because no item is waiting. The reset also keeps
            // the virtual time from overflowing.
            self.flows.clear();
            self.virtual_time = 0;
        } else if self.flows.len() > self.flows_max() {
            self.evict_idle_flows();
        }

        Some(next.value)
    }

    /// Returns the number of flows above which idle flows are forgotten.
    fn flows_max(&self) -> usize {
        2 * self.waiting.len() + IDLE_FLOWS_MAX
    }

    /// Forgets the idle flows that have used no more than their fair share. If too many flows
    /// remain after that, it forgets all idle flows.
    fn evict_idle_flows(&mut self) {
        let virtual_time = self.virtual_time;
        self.flows.retain(|_, flow| flow.waiting > 0 || flow.finish > virtual_time);
        if self.flows.len() > self.flows_max() {
            self.flows.retain(|_, flow| flow.waiting > 0);
        }
    }

    /// Removes all items, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = T> + use<K, T> {
        // Do not reset `sequence`, so that an old ticket never matches a later item.
        self.flows.clear();
        std::mem::take(&mut self.waiting).into_values().map(|next| next.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pop_all(mut queue: FairQueue<char, u32>) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop()).collect()
    }

    #[test]
    fn single_flow_is_served_in_order() {
        let mut queue = FairQueue::default();
        for value in 0..5 {
            queue.push('a', u64::from(value) + 1, value);
        }
        assert_eq!(pop_all(queue), [0, 1, 2, 3, 4]);
    }

    #[test]
    fn flow_with_few_items_overtakes_a_busy_flow() {
        let mut queue = FairQueue::default();
        for value in 0..100 {
            queue.push('a', 1, value);
        }
        (0..10).for_each(|value| assert_eq!(queue.pop(), Some(value)));
        queue.push('b', 1, 1000);
        assert_eq!((queue.pop(), queue.pop()), (Some(1000), Some(10)), "b has had nothing yet");
    }

    #[test]
    fn peek_finds_only_flows_within_their_fair_share() {
        let mut queue = FairQueue::default();
        for value in 0..100 {
            queue.push('a', 1, value);
        }
        assert_eq!(queue.peek_if_within_fair_share(), Some(&0), "a has had nothing yet");
        (0..10).for_each(|value| assert_eq!(queue.pop(), Some(value)));
        assert_eq!(queue.peek_if_within_fair_share(), None);
        queue.push('b', 1, 1000);
        queue.push('b', 1, 1001);
        assert_eq!(queue.peek_if_within_fair_share(), Some(&1000));
        queue.pop();
        assert_eq!(queue.peek_if_within_fair_share(), None, "b has had its share for now");
        (0..10).for_each(|_| assert!(queue.pop().is_some()));
        queue.push('b', 1, 1002);
        assert_eq!(queue.peek_if_within_fair_share(), Some(&1002));
    }

    #[test]
    fn busy_flows_share_by_cost() {
        let mut queue = FairQueue::default();
        for value in 0..40 {
            queue.push('a', 1, value);
        }
        for value in 100..110 {
            queue.push('b', 4, value);
        }
        let first: Vec<u32> = pop_all(queue).into_iter().take(20).collect();
        let of_b = first.iter().filter(|value| **value >= 100).count();
        assert_eq!(of_b, 4, "16 of a cost as much as 4 of b: {first:?}");
    }

    #[test]
    fn long_idle_flow_gets_only_its_fair_share() {
        let mut queue = FairQueue::default();
        queue.push('b', 1, 1000);
        for value in 0..50 {
            queue.push('a', 1, value);
        }
        (0..40).for_each(|_| assert!(queue.pop().is_some()));
        // b was idle for long. It now gets every other item, not all of them.
        for value in 1001..1005 {
            queue.push('b', 1, value);
        }
        let next: Vec<u32> = pop_all(queue).into_iter().take(6).collect();
        assert_eq!(next.iter().filter(|value| **value >= 1000).count(), 3, "{next:?}");
    }

    #[test]
    fn withdrawn_item_costs_nothing() {
        let mut queue = FairQueue::default();
        queue.push('a', 1, 1);
        let ticket = queue.push('b', 100, 2);
        assert_eq!((queue.withdraw(ticket), queue.withdraw(ticket)), (Some(2), None));
        assert_eq!(queue.queued_cost('b'), 0);
        queue.push('b', 1, 3);
        queue.push('a', 1, 4);
        assert_eq!(pop_all(queue), [1, 3, 4], "the withdrawn cost of b does not count");
    }

    #[test]
    fn tickets_are_unique() {
        let mut queue = FairQueue::default();
        let first = queue.push('a', 1, 1);
        assert_eq!(queue.drain().collect::<Vec<_>>(), [1]);
        queue.push('a', 1, 2);
        assert_eq!(queue.withdraw(first), None);
        assert_eq!(pop_all(queue), [2]);
    }

    /// A thousand flows that return as soon as they are served, and one with more expensive items:
    /// none starves.
    #[test]
    fn no_flow_starves() {
        const STEPS: usize = 200_000;
        const MANY: usize = 1200;
        let cost = |flow: usize| if flow == MANY { 16 } else { 1 };
        let mut queue = FairQueue::default();
        (0..=MANY).for_each(|flow| {
            queue.push(flow, cost(flow), flow);
        });

        let mut in_flight = Vec::new();
        let mut served = vec![0; MANY + 1];
        for step in 0..STEPS {
            let flow = queue.pop().unwrap();
            served[flow] = step;
            in_flight.push(flow);
            // All commands in flight at once come back together.
            if in_flight.len() == 512 {
                in_flight.drain(..).for_each(|flow| {
                    queue.push(flow, cost(flow), flow);
                });
            }
        }

        let last = served[..MANY].iter().min().unwrap();
        assert!(STEPS - last < 3 * MANY, "one flow was last served in step {last}");
        assert!(STEPS - served[MANY] < 20 * MANY, "{}", served[MANY]);
    }

    #[test]
    fn idle_flows_are_forgotten() {
        let mut queue = FairQueue::default();
        queue.push(0, 1_000_000, ());
        queue.push(0, 1, ());
        queue.pop();
        for flow in 1..100_000 {
            queue.push(flow, 1, ());
            queue.pop();
        }
        assert!(queue.flows.len() <= 2 + IDLE_FLOWS_MAX + 1, "{}", queue.flows.len());
        assert_eq!(queue.queued_cost(0), 1);
        queue.pop();
        assert!(queue.is_empty() && queue.flows.is_empty());
    }
}
