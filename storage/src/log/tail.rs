//! An in-memory copy of the end of the log. It holds all entries that are not yet durable, and the
//! newest durable entries up to a size limit.

use std::collections::VecDeque;

use bytes::Bytes;

/// Memory per entry in addition to its bytes.
const ENTRY_OVERHEAD: usize = 64;
/// Size of the entries that [`Tail::shrink`] keeps.
const SHRUNK_BYTES_MAX: usize = 64 << 10;

struct Entry {
    bytes: Bytes,
    /// Sequence number of the disk write that stores this entry. The entry can be evicted from
    /// memory once that write is durable.
    write: u64,
}

/// The newest entries of the log, without gaps.
pub(super) struct Tail {
    /// The index after the last entry.
    next: u64,
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
    /// Sequence number of the last durable write.
    durable_write: u64,
}

fn memory_bytes(entry: &Entry) -> usize {
    entry.bytes.len() + ENTRY_OVERHEAD
}

impl Tail {
    /// Creates an empty tail. `next` is the index that the next log entry will have.
    pub(super) fn new(next: u64, bytes_max: usize) -> Self {
        Self { next, entries: VecDeque::new(), bytes: 0, bytes_max, durable_write: 0 }
    }

    /// Returns the index after the last entry of the log.
    pub(super) fn next_index(&self) -> u64 {
        self.next
    }

    /// Returns the index of the first entry in memory, or `next` if no entry is in memory.
    pub(super) fn first_index(&self) -> u64 {
        self.next - self.entries.len() as u64
    }

    /// Adds the next entry.
    pub(super) fn push(&mut self, bytes: Bytes, write: u64) {
        let entry = Entry { bytes, write };
        self.bytes += memory_bytes(&entry);
        self.entries.push_back(entry);
        self.next += 1;
    }

    /// Returns an entry, if it is in memory.
    pub(super) fn get(&self, index: u64) -> Option<&Bytes> {
        let offset = index.checked_sub(self.first_index())?;
        let offset = usize::try_from(offset).ok()?;
        self.entries.get(offset).map(|entry| &entry.bytes)
    }

    /// Removes all entries from index `next` on.
    pub(super) fn truncate(&mut self, next: u64) {
        while self.next > next
            && let Some(entry) = self.entries.pop_back()
        {
            self.bytes -= memory_bytes(&entry);
            self.next -= 1;
        }
        self.next = self.next.min(next);
    }

    /// Removes all entries before `first`. If `first` is past the end of the log, the next entry
    /// gets the index `first`.
    pub(super) fn purge(&mut self, first: u64) {
        while self.first_index() < first
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= memory_bytes(&entry);
        }
        self.next = self.next.max(first);
    }

    /// Sets the next index of an empty log.
    pub(super) fn set_next_index(&mut self, next: u64) {
        debug_assert!(self.entries.is_empty(), "only an empty log can change its next index");
        self.next = next;
    }

    /// Records that all writes up to the number `durable_write` are durable. Then evicts the oldest
    /// durable entries until the size limit is met.
    pub(super) fn evict(&mut self, durable_write: u64) {
        self.durable_write = durable_write;
        self.evict_down_to(self.bytes_max);
    }

    /// Evicts all durable entries except the newest few, which may not be applied yet.
    pub(super) fn shrink(&mut self) {
        self.evict_down_to(SHRUNK_BYTES_MAX);
    }

    fn evict_down_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && self.entries.front().is_some_and(|oldest| oldest.write <= self.durable_write)
            && let Some(entry) = self.entries.pop_front()
        {
            self.bytes -= memory_bytes(&entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tail(bytes_max: usize, entries: &[(&'static str, u64)]) -> Tail {
        let mut tail = Tail::new(5, bytes_max);
        for (text, write) in entries {
            tail.push(Bytes::from_static(text.as_bytes()), *write);
        }
        tail
    }

    #[test]
    fn only_durable_entries_are_evicted_oldest_first() {
        let mut t = tail(2 * (1 + ENTRY_OVERHEAD), &[("a", 1), ("b", 2), ("c", 2), ("d", 3)]);
        t.evict(0);
        assert_eq!(t.first_index(), 5);
        t.evict(1);
        assert_eq!(
            (t.first_index(), t.get(5), t.get(6)),
            (6, None, Some(&Bytes::from_static(b"b")))
        );
        t.evict(3);
        assert_eq!((t.first_index(), t.next_index()), (7, 9));
    }

    #[test]
    fn a_rewritten_entry_stays_until_its_own_write_is_durable() {
        let mut t = tail(0, &[("old", 1), ("old", 1)]);
        t.truncate(6);
        t.push(Bytes::from_static(b"new"), 3);
        t.evict(1);
        assert_eq!((t.first_index(), t.get(6)), (6, Some(&Bytes::from_static(b"new"))));
    }

    #[test]
    fn truncate_and_purge_beyond_the_entries_in_memory() {
        let mut t = tail(1000, &[("a", 1), ("b", 1)]);
        t.truncate(3);
        assert_eq!((t.first_index(), t.next_index(), t.bytes), (3, 3, 0));
        let mut t = tail(1000, &[("a", 1), ("b", 1)]);
        t.purge(20);
        assert_eq!((t.first_index(), t.next_index(), t.bytes), (20, 20, 0));
        let mut t = tail(1000, &[("a", 1), ("b", 1)]);
        t.purge(6);
        assert_eq!((t.first_index(), t.next_index()), (6, 7));
        t.truncate(9);
        assert_eq!((t.first_index(), t.next_index()), (6, 7));
    }
}
