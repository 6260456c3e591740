//! Shares of the pools that namespaces have in common: slots, outgoing requests, waiting calls.
//!
//! [`Shares`] counts the permits of each key. Two rules use the counts:
//!
//! - **Fewest first.** The next permit goes to the key that has fewest, and among equals to the one whose last turn is longest ago.
//! - **Room for others.** A key gets a permit only while it has fewer than are free. Alone it gets half of the pool, a second one half of
//!   the rest, and so on. Slots are exempt: they are too valuable to stay idle.
//!
//! The counts are in memory, so a new leader begins them anew.

use parking_lot::Mutex;
use sched_core::hash::identity_hash;
use std::collections::HashMap;
use std::sync::Arc;

/// Number of keys without permits whose last turn is remembered. It equals the number of namespaces that can have rules.
const IDLE_KEYS_MAX: usize = sched_core::limits::NAMESPACES_MAX as usize;

/// A namespace, a token or a receiver, as a hash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct QuotaKey(pub(crate) u64);

impl QuotaKey {
    pub(crate) fn from_name(name: &str) -> Self {
        Self(identity_hash(name.as_bytes()))
    }
}

/// The number of permits of a key, and when it last got one. The key with the lowest standing is served first.
pub(crate) type Standing = (usize, u64);

/// A permit in a pool. It counts for its key and for the pool until it is dropped.
pub(crate) struct Permit {
    _counts: [Arc<()>; 2],
}

/// The permits in use of one pool.
#[derive(Default)]
pub(crate) struct Shares {
    /// For each key, a reference count of its permits, and the turn at which it last got one.
    keys: HashMap<QuotaKey, (Arc<()>, u64)>,
    all: Arc<()>,
    turns: u64,
}

impl Shares {
    /// Gives a permit to a key.
    pub(crate) fn take(&mut self, key: QuotaKey) -> Permit {
        if self.keys.len() > 2 * self.total() + IDLE_KEYS_MAX {
            self.keys.retain(|_, (count, _)| Arc::strong_count(count) > 1);
        }
        self.turns += 1;
        let (count, turn) = self.keys.entry(key).or_default();
        *turn = self.turns;
        Permit { _counts: [count.clone(), self.all.clone()] }
    }

    pub(crate) fn standing(&self, key: QuotaKey) -> Standing {
        let known = self.keys.get(&key);
        known.map_or((0, 0), |(count, turn)| (Arc::strong_count(count) - 1, *turn))
    }

    pub(crate) fn held_by(&self, key: QuotaKey) -> usize {
        self.standing(key).0
    }

    /// Whether a key has fewer permits than are free. The pool has twice the `share` that a key gets when it is alone.
    pub(crate) fn has_room_for(&self, key: QuotaKey, share: usize) -> bool {
        self.held_by(key) + self.total() < share.saturating_mul(2)
    }

    fn total(&self) -> usize {
        Arc::strong_count(&self.all) - 1
    }
}

/// A pool for calls, which are rejected beyond their share.
pub(crate) struct Pool {
    share: usize,
    shares: Mutex<Shares>,
}

impl Pool {
    /// Returns a pool in which a key that is alone gets `share` permits.
    pub(crate) fn new(share: usize) -> Self {
        let shares = Mutex::default();
        Self { share, shares }
    }

    pub(crate) fn try_take(&self, key: QuotaKey) -> Option<Permit> {
        let mut shares = self.shares.lock();
        shares.has_room_for(key, self.share).then(|| shares.take(key))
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
