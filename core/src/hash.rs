//! Hashes that are the same on every node and in every release. They are used for keys on disk, for
//! jitter, and for `H` in cron expressions.
//!
//! The hasher of the standard library may change between releases, so stored data must not depend
//! on it.

use std::cell::RefCell;

use sha2::{Digest, Sha256};

/// Number of results of [`identity_hash`] that each thread caches. The calls of a job hash the same
/// few names again and again, and SHA-256 takes a microsecond without help from the processor.
const CACHE_SLOTS: usize = 64;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

struct CachedHash {
    input: Vec<u8>,
    hash: u64,
}

thread_local! {
    static HASH_CACHE: RefCell<[Option<CachedHash>; CACHE_SLOTS]> =
        const { RefCell::new([const { None }; CACHE_SLOTS]) };
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014): every input bit affects all output bits.
pub(crate) fn splitmix64_finalize(bits: u64) -> u64 {
    let mut z = bits;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Returns the first 64 bits of the SHA-256 hash of `bytes`. The result can serve as an id for the
/// input, because it is hard to find a second input with the same hash.
pub fn identity_hash(bytes: &[u8]) -> u64 {
    let slot = crc32c::crc32c(bytes) as usize % CACHE_SLOTS;
    HASH_CACHE.with_borrow_mut(|cache| {
        if let Some(cached) = &cache[slot]
            && cached.input == bytes
        {
            return cached.hash;
        }

        let digest = Sha256::digest(bytes);
        let hash = u64::from_be_bytes(std::array::from_fn(|index| digest[index]));
        cache[slot] = Some(CachedHash { input: bytes.to_vec(), hash });
        hash
    })
}

/// Returns the FNV-1a hash of some bytes. The hash is not secure: anyone can compute a collision in
/// seconds.
pub fn stable_hash(bytes: &[u8]) -> u64 {
    let mut hash = FNV_OFFSET_BASIS;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    hash
}

/// Returns the checksum of a request, which detects a request key that is reused with other
/// content. FNV-1a covers the first 4 KiB, and the faster CRC-32C covers the rest.
pub fn content_hash(bytes: &[u8]) -> u64 {
    let (head, rest) = bytes.split_at(bytes.len().min(4096));
    stable_hash(head) ^ u64::from(crc32c::crc32c(rest))
}
