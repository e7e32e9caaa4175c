//! A seeded random number generator for samples: SplitMix64 (Steele, Lea, Flood, OOPSLA 2014).
//!
//! The output depends only on the seed, across platforms and releases, so that a counterexample can
//! be replayed. It is not cryptographically secure.

/// A deterministic pseudorandom number generator.
#[derive(Clone, Debug)]
pub struct SampleRng(u64);

impl SampleRng {
    pub fn new(seed: u64) -> Self {
        SampleRng(seed)
    }

    /// Returns the next 64 random bits.
    pub fn roll(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns a number in `0..end`, which must not be empty. The slight modulo bias is harmless
    /// for samples.
    pub fn below(&mut self, end: u64) -> u64 {
        self.roll() % end
    }

    /// Returns a random element of a non-empty slice.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The published test vector of SplitMix64 for seed 1234567.
    #[test]
    fn is_splitmix64() {
        let mut rng = SampleRng::new(1_234_567);
        assert_eq!(
            [rng.roll(), rng.roll(), rng.roll()],
            [6457827717110365317, 3203168211198807973, 9817491932198370423]
        );
    }
}
