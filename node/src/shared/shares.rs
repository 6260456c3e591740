//! Fair sharing of the resource pools that all namespaces use: worker slots, outgoing requests and
//! waiting requests.
//!
//! A *permit* stands for one unit of a pool, such as one slot, and is given back by being dropped.
//! A *key* ([`QuotaKey`]) says on whose behalf a permit is held, for example a namespace.
//! [`Shares`] counts how many permits each key holds. Two rules use these counts:
//!
//! - **Fewest first.** The key with the fewest permits is served next. In a tie, the key that was
//!   served least recently wins.
//! - **Room for others.** A key gets a permit only if the pool's free permits outnumber the permits
//!   that the key already holds. A single key can thus take half of the pool, a second key half of
//!   the rest, and so on. Worker slots are exempt, because they are too valuable to stay idle.
//!
//! The counts are kept in memory, so a new leader starts counting afresh.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::hash::identity_hash;

/// Number of idle keys (keys that hold no permit) for which the pool remembers when they were last
/// served. It equals the maximum number of namespaces with their own rules.
const IDLE_KEYS_MAX: usize = sched_core::limits::NAMESPACES_MAX as usize;

/// Hash that identifies who holds a permit: a namespace, a token or a receiver.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct QuotaKey(pub(crate) u64);

impl QuotaKey {
    pub(crate) fn from_name(name: &str) -> Self {
        Self(identity_hash(name.as_bytes()))
    }
}

/// The rank of a `QuotaKey`: the number of permits that the key holds, then a sequence number that
/// tells when it last got a permit. The key with the lowest rank is served first.
pub(crate) type Standing = (usize, u64);

/// A permit taken from a pool. Until it is dropped, it is included in two counts: the permits held
/// by its `QuotaKey`, and all permits taken from the pool.
pub(crate) struct Permit {
    _counts: [Arc<()>; 2],
}

/// Counts the permits that are currently taken from one pool.
#[derive(Default)]
pub(crate) struct Shares {
    keys: HashMap<QuotaKey, KeyUsage>,
    /// Counts all permits: each permit holds a clone.
    all: Arc<()>,
    /// Sequence number of the newest permit.
    turns: u64,
}

/// One key's use of a pool.
#[derive(Default)]
struct KeyUsage {
    /// Counts the key's permits: each permit holds a clone.
    counter: Arc<()>,
    /// Sequence number that tells when the key last got a permit.
    last_turn: u64,
}

impl KeyUsage {
    fn permits_held(&self) -> usize {
        Arc::strong_count(&self.counter) - 1
    }
}

impl Shares {
    /// Gives a permit to a key. This checks no limit: a caller that needs one first asks
    /// [`has_room_for`](Self::has_room_for).
    pub(crate) fn take(&mut self, key: QuotaKey) -> Permit {
        // Forget the idle keys once there are too many.
        if self.keys.len() > 2 * self.total() + IDLE_KEYS_MAX {
            self.keys.retain(|_, usage| usage.permits_held() > 0);
        }

        self.turns += 1;
        let usage = self.keys.entry(key).or_default();
        usage.last_turn = self.turns;
        Permit { _counts: [usage.counter.clone(), self.all.clone()] }
    }

    /// Returns a key's rank under the rule "fewest first". An unknown key has the best rank.
    pub(crate) fn standing(&self, key: QuotaKey) -> Standing {
        match self.keys.get(&key) {
            Some(usage) => (usage.permits_held(), usage.last_turn),
            None => (0, 0),
        }
    }

    pub(crate) fn held_by(&self, key: QuotaKey) -> usize {
        self.keys.get(&key).map_or(0, KeyUsage::permits_held)
    }

    /// Whether `key` may take another permit. Returns true if the pool has more free permits than
    /// `key` already holds. The pool's size is `2 * share`, so a key without competitors can take
    /// `share` permits.
    pub(crate) fn has_room_for(&self, key: QuotaKey, share: usize) -> bool {
        self.held_by(key) + self.total() < share.saturating_mul(2)
    }

    fn total(&self) -> usize {
        Arc::strong_count(&self.all) - 1
    }
}

/// A pool of permits for requests. Each request counts against a `QuotaKey`, and is rejected if
/// that key has used up its share of the pool.
pub(crate) struct Pool {
    share: usize,
    shares: Mutex<Shares>,
}

impl Pool {
    /// Creates a pool. `share` is the number of permits that one quota key can take when it has the
    /// pool to itself.
    pub(crate) fn new(share: usize) -> Self {
        Self { share, shares: Mutex::default() }
    }

    pub(crate) fn try_take(&self, key: QuotaKey) -> Option<Permit> {
        let mut shares = self.shares.lock();
        if !shares.has_room_for(key, self.share) {
            return None;
        }
        Some(shares.take(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_the_same_fnv_hash_are_different_holders() {
        let names = ["ops all", "http://127.0.0.1:21601/SVUesm21H133}$r namespace shop"];
        let [one, other] = names.map(|name| sched_core::hash::stable_hash(name.as_bytes()));
        assert_eq!(one, other);
        assert_ne!(QuotaKey::from_name(names[0]), QuotaKey::from_name(names[1]));
    }

    #[test]
    fn each_holder_leaves_as_many_places_as_it_has() {
        let pool = Pool::new(4);
        let fill = |key| std::iter::from_fn(|| pool.try_take(QuotaKey(key))).collect::<Vec<_>>();
        let held = [1, 2, 3, 4, 5].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        drop(held);
        assert_eq!(fill(5).len(), 4);
    }

    #[test]
    fn only_holders_without_a_place_are_forgotten() {
        let mut shares = Shares::default();
        let _kept = shares.take(QuotaKey(0));
        (1..3 * IDLE_KEYS_MAX as u64).for_each(|key| drop(shares.take(QuotaKey(key))));
        assert!(shares.keys.len() < 2 * IDLE_KEYS_MAX);
        assert_eq!(shares.held_by(QuotaKey(0)), 1);
    }
}
