//! The random number generator for faults. It is SplitMix64, so a seed gives the same sequence on every machine.

/// A seeded, portable pseudo-random number generator (SplitMix64).
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// Returns an independent generator, which later use of this one does not affect.
    pub fn fork(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns a random element of a slice, or `None` if it is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        of.get(self.between(0, of.len() as u64) as usize)
    }

    /// Returns a random number in `low..high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.next_u64() % (high - low).max(1)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_seed_gives_a_fixed_sequence() {
        let mut random = super::SeededRng::new(1);
        assert_eq!((random.next_u64(), random.next_u64()), (0x910A_2DEC_8902_5CC1, 0xBEEB_8DA1_658E_EC67));
        for _ in 0..100 {
            assert!((5..9).contains(&random.between(5, 9)));
        }
    }
}
