//! A key type that is fast to compare and copy. It is used for table changes that are held in
//! memory, whose keys are compared and copied many times.

use std::cmp::Ordering;

/// Number of `u64` words that are stored inline.
const INLINE_WORDS: usize = 5;

/// Number of key bytes that are stored inline, without a heap allocation. This is enough for every
/// key that contains no string. One byte is subtracted, because the last inline byte stores the
/// length.
const INLINE_BYTES: usize = 8 * INLINE_WORDS - 1;

/// A table key whose leading bytes are stored inline as `u64` words, for fast comparison. These
/// keys sort in the same order as their raw bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InlineKey {
    /// The key's leading bytes as big-endian words, padded with zeros. The last byte stores how
    /// many bytes are used, to distinguish the padding from zeros that belong to the key.
    head: [u64; INLINE_WORDS],
    /// The bytes that do not fit into `head`.
    tail: Box<[u8]>,
}

impl InlineKey {
    /// Returns the key with these bytes.
    #[inline]
    pub fn new(key: &[u8]) -> Self {
        let (head, tail) = key.split_at(key.len().min(INLINE_BYTES));

        let mut words = [[0; 8]; INLINE_WORDS];
        let bytes = words.as_flattened_mut();
        bytes[..head.len()].copy_from_slice(head);
        bytes[INLINE_BYTES] = head.len() as u8;

        Self {
            head: words.map(u64::from_be_bytes),
            tail: if tail.is_empty() { Box::default() } else { tail.into() },
        }
    }

    /// Replaces the contents of `bytes` with the key.
    pub fn copy_to(&self, bytes: &mut Vec<u8>) {
        let words = self.head.map(u64::to_be_bytes);
        let padded_head = words.as_flattened();
        let head_len = usize::from(padded_head[INLINE_BYTES]);
        let head = &padded_head[..head_len];

        bytes.clear();
        bytes.reserve(head.len() + self.tail.len());
        bytes.extend_from_slice(head);
        bytes.extend_from_slice(&self.tail);
    }

    /// Returns the bytes of the key.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.copy_to(&mut bytes);
        bytes
    }
}

/// Implemented by hand for speed: the derived `Ord` calls `memcmp` even if both `tail` fields are
/// empty.
impl Ord for InlineKey {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        for (a, b) in self.head.iter().zip(&other.head) {
            if a != b {
                return a.cmp(b);
            }
        }
        self.tail.iter().cmp(other.tail.iter())
    }
}

impl PartialOrd for InlineKey {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_keep_their_bytes_and_their_order() {
        let mut keys = Vec::new();
        for len in [0, 1, 7, 8, 9, 31, 32, 37, 38, 39, 40, 41] {
            for end in [&[][..], &[0], &[1], &[0, 0], &[0, 255], &[255]] {
                keys.extend([0, 1, 255].map(|byte| [&vec![byte; len], end].concat()));
            }
        }
        for a in &keys {
            assert_eq!(InlineKey::new(a).to_vec(), *a);
            for b in &keys {
                assert_eq!(InlineKey::new(a).cmp(&InlineKey::new(b)), a.cmp(b), "{a:?} and {b:?}");
            }
        }
    }
}
