//! Seeded random numbers: the same seed gives the same numbers on every machine.

/// A stream of random numbers (SplitMix64).
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Returns the stream of a seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `n`; 0 if `n` is 0.
    pub fn next_below(&mut self, n: u64) -> u64 {
        self.next_u64() % n.max(1)
    }

    /// Returns a number in `from..to`.
    pub fn range(&mut self, from: u64, to: u64) -> u64 {
        from + self.next_below(to.saturating_sub(from))
    }

    /// Returns true this many times in a thousand.
    pub fn chance_permille(&mut self, times: u64) -> bool {
        self.next_below(1000) < times
    }

    /// Returns one of these, or `None` if there are none.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        if of.is_empty() {
            return None;
        }
        let at = usize::try_from(self.next_below(of.len() as u64)).unwrap_or(0);
        of.get(at)
    }
}
