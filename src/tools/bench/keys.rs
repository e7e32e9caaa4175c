//! Key distributions: uniform, Zipfian and latest.
//!
//! [`Zipfian`] is the generator of Gray, Sundaresan, Englert, Baclawski and Weinberger (Quickly
//! Generating Billion-Record Synthetic Databases, SIGMOD 1994). The skew constant, the scrambling
//! and the "latest" distribution follow YCSB (Cooper, Silberstein, Tam, Ramakrishnan and Sears,
//! Benchmarking Cloud Serving Systems with YCSB, SoCC 2010), so that results are comparable. The
//! generators are deterministic, and every key is less than the item count.

use kinfold_base::clock::SeededRng;

/// The Zipf exponent (skew) that YCSB uses.
pub const ZIPFIAN_CONSTANT: f64 = 0.99;
/// Number of popularity ranks in YCSB's scrambled Zipfian distribution. Sampled ranks are hashed to
/// item keys, so the skew is independent of the item count.
const SCRAMBLED_RANK_COUNT: u64 = 10_000_000_000;
/// YCSB's precomputed Zipf normalization constant for [`SCRAMBLED_RANK_COUNT`] ranks.
const SCRAMBLED_ZETA: f64 = 26.469_028_201_783_02;
/// Number of terms of the Zipf normalization sum that are added one by one. The remaining terms are
/// approximated in constant time by the Euler-Maclaurin formula, to `f64` precision.
const EXACT_ZETA_TERMS: u64 = 100_000;
/// Number of significand bits in an `f64`.
const FRACTION_BITS: u32 = 53;

/// Returns a uniform random number in `[0, 1)`.
pub fn random_fraction(rng: &mut SeededRng) -> f64 {
    (rng.next_u64() >> (u64::BITS - FRACTION_BITS)) as f64 / (1_u64 << FRACTION_BITS) as f64
}

/// Returns a uniform random integer in `0..items`.
///
/// # Panics
///
/// Panics if `items` is zero.
pub fn random_below(items: u64, rng: &mut SeededRng) -> u64 {
    assert!(items > 0, "item count must be positive");
    ((u128::from(rng.next_u64()) * u128::from(items)) >> u64::BITS) as u64
}

/// Returns the sum of `1 / i^θ` for `from < i <= to`.
fn zeta(from: u64, to: u64) -> f64 {
    let theta = ZIPFIAN_CONSTANT;
    let last_exact_term = to.min(from.max(EXACT_ZETA_TERMS));
    let mut sum: f64 = (from + 1..=last_exact_term).map(|i| (i as f64).powf(-theta)).sum();
    if last_exact_term < to {
        let (m, n) = (last_exact_term as f64, to as f64);
        sum += (n.powf(1.0 - theta) - m.powf(1.0 - theta)) / (1.0 - theta);
        sum += (n.powf(-theta) - m.powf(-theta)) / 2.0;
        sum += theta / 12.0 * (m.powf(-theta - 1.0) - n.powf(-theta - 1.0));
    }
    sum
}

/// Zipfian rank generator: the zero-based rank `k` has a probability proportional to `1 / (k +
/// 1)^0.99`.
#[derive(Clone, Debug)]
pub struct Zipfian {
    item_count: u64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    /// Creates a generator for the ranks `0..items`.
    ///
    /// # Panics
    ///
    /// Panics if `items` is zero.
    pub fn new(items: u64) -> Self {
        assert!(items > 0, "item count must be positive");
        Self::with_zeta(items, zeta(0, items))
    }

    fn with_zeta(item_count: u64, sum: f64) -> Self {
        let theta = ZIPFIAN_CONSTANT;
        let eta = (1.0 - (2.0 / item_count as f64).powf(1.0 - theta)) / (1.0 - zeta(0, 2) / sum);
        Zipfian { item_count, zeta: sum, eta }
    }

    /// Extends the distribution to `items` ranks. Never shrinks it.
    pub fn grow(&mut self, items: u64) {
        if items > self.item_count {
            *self = Self::with_zeta(items, self.zeta + zeta(self.item_count, items));
        }
    }

    /// Maps a uniform value in `[0, 1)` to a rank (approximate inverse CDF).
    fn rank(&self, fraction: f64) -> u64 {
        let scaled_fraction = fraction * self.zeta;
        if scaled_fraction < 1.0 || self.item_count == 1 {
            return 0;
        }
        if scaled_fraction < 1.0 + 0.5_f64.powf(ZIPFIAN_CONSTANT) || self.item_count == 2 {
            return 1;
        }
        let relative_rank =
            (self.eta * fraction - self.eta + 1.0).powf(1.0 / (1.0 - ZIPFIAN_CONSTANT));
        ((self.item_count as f64 * relative_rank) as u64).min(self.item_count - 1)
    }

    /// Draws a random popularity rank; rank 0 is the most frequent.
    pub fn sample(&self, rng: &mut SeededRng) -> u64 {
        self.rank(random_fraction(rng))
    }
}

/// Hashes a rank as YCSB does: the absolute value of the signed FNV-1a hash of its little-endian
/// bytes.
fn hash_rank(rank: u64) -> u64 {
    let hash = rank.to_le_bytes().iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211)
    });
    hash.cast_signed().unsigned_abs()
}

/// Distribution of requests over keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Distribution {
    /// A few hot keys, scattered over the key space, get most requests.
    Zipfian,
    /// All keys are equally popular.
    Uniform,
    /// Recently inserted keys are the most popular.
    Latest,
}

impl Distribution {
    /// Returns the key distribution's name in command-line flags and benchmark reports.
    pub fn name(self) -> &'static str {
        match self {
            Distribution::Zipfian => "zipfian",
            Distribution::Uniform => "uniform",
            Distribution::Latest => "latest",
        }
    }
}

/// Samples keys from a distribution.
#[derive(Clone, Debug)]
pub enum KeySampler {
    /// Scrambled Zipfian distribution over the initially loaded keys.
    Zipfian { ranks: Zipfian, items: u64 },
    /// Uniform distribution over all keys.
    Uniform,
    /// Zipfian distribution by recency of insertion.
    Latest(Zipfian),
}

impl KeySampler {
    /// Creates a sampler for an initial count of `items`.
    ///
    /// # Panics
    ///
    /// Panics if `items` is zero.
    pub fn new(distribution: Distribution, items: u64) -> Self {
        assert!(items > 0, "item count must be positive");
        match distribution {
            Distribution::Zipfian => KeySampler::Zipfian {
                ranks: Zipfian::with_zeta(SCRAMBLED_RANK_COUNT, SCRAMBLED_ZETA),
                items,
            },
            Distribution::Uniform => KeySampler::Uniform,
            Distribution::Latest => KeySampler::Latest(Zipfian::new(items)),
        }
    }

    /// Samples a key, given the current item count.
    pub fn sample(&mut self, items: u64, rng: &mut SeededRng) -> u64 {
        match self {
            // Use the initial item count, so that inserts do not change which keys are hot.
            KeySampler::Zipfian { ranks, items } => hash_rank(ranks.sample(rng)) % *items,
            KeySampler::Uniform => random_below(items, rng),
            KeySampler::Latest(ranks) => {
                ranks.grow(items);
                // Clamp the sampled rank, so that the subtraction cannot underflow even if the item
                // count has decreased.
                items - 1 - ranks.sample(rng).min(items - 1)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn zeta_matches_direct_summation() {
        let zeta_term = |i: u64| (i as f64).powf(-ZIPFIAN_CONSTANT);
        let exact_sum: f64 = (1..=1_000_000).map(zeta_term).sum();
        assert!((zeta(0, 1_000_000) - exact_sum).abs() < 1e-9);
        // Check that partial zeta sums add up to the full sum, because `Zipfian::grow` extends the
        // sum incrementally.
        let sum_of_partials = zeta(0, 10) + zeta(10, 150_000) + zeta(150_000, 1_000_000);
        assert!((sum_of_partials - exact_sum).abs() < 1e-9, "{sum_of_partials} is not {exact_sum}");
        // Cross-check with the constant in YCSB's source.
        assert!((zeta(0, SCRAMBLED_RANK_COUNT) - SCRAMBLED_ZETA).abs() < 1e-6);
    }

    /// The generator is exact for the first two ranks and uses the approximation of Gray et al. for
    /// the rest.
    #[test]
    fn rank_frequencies_follow_zipf_law() {
        const ITEMS: u64 = 1_000;
        const SAMPLE_COUNT: u32 = 1_000_000;
        let ranks = Zipfian::new(ITEMS);
        let mut rng = SeededRng::from_seed(7);
        let mut counts = vec![0_u32; ITEMS as usize];
        for _ in 0..SAMPLE_COUNT {
            counts[ranks.sample(&mut rng) as usize] += 1;
        }
        let zeta_sum = zeta(0, ITEMS);
        let expected_frequency =
            |rank: usize| (rank as f64 + 1.0).powf(-ZIPFIAN_CONSTANT) / zeta_sum;
        let observed_frequency = |rank: usize| f64::from(counts[rank]) / f64::from(SAMPLE_COUNT);
        for rank in [0, 1] {
            assert!(
                (observed_frequency(rank) / expected_frequency(rank) - 1.0).abs() < 0.02,
                "rank {rank}"
            );
        }
        // Compare total frequencies over ranges of ranks, because the generator only approximates
        // the frequency of a single rank.
        for rank_range in [0..10, 10..100, 100..1_000] {
            let (mut expected_total, mut observed_total) = (0.0, 0.0);
            for rank in rank_range.clone() {
                expected_total += expected_frequency(rank);
                observed_total += observed_frequency(rank);
            }
            assert!(
                (observed_total / expected_total - 1.0).abs() < 0.05,
                "{rank_range:?}: {observed_total} for {expected_total}"
            );
        }
    }

    #[test]
    fn hot_keys_are_scrambled_and_stable_under_inserts() {
        let mut key_sampler = KeySampler::new(Distribution::Zipfian, 10_000);
        let mut rng = SeededRng::from_seed(1);
        let mut counts = vec![0_u32; 10_000];
        for sample in 0..200_000_u64 {
            // A growing item count must not change the distribution.
            counts[key_sampler.sample(10_000 + sample, &mut rng) as usize] += 1;
        }
        let hottest_key = (0..counts.len()).max_by_key(|key| counts[*key]).unwrap();
        assert_eq!(hottest_key as u64, hash_rank(0) % 10_000);
        let hit_fraction = f64::from(counts[hottest_key]) / 200_000.0;
        let expected = 1.0 / SCRAMBLED_ZETA;
        assert!((hit_fraction / expected - 1.0).abs() < 0.05, "{hit_fraction}");
        let lower_half_hits: u32 = counts[..5_000].iter().sum();
        assert!((60_000..140_000).contains(&lower_half_hits), "{lower_half_hits} of 200,000 below");
    }

    /// The expected values come from YCSB's `Utils.fnvhash64`.
    #[test]
    fn scramble_matches_ycsb() {
        assert_eq!(hash_rank(0), 6_284_781_860_667_377_211);
        assert_eq!(hash_rank(1), 8_517_097_267_634_966_620);
    }

    #[test]
    fn latest_distribution_favours_newest_key() {
        let mut key_sampler = KeySampler::new(Distribution::Latest, 1_000);
        let mut rng = SeededRng::from_seed(3);
        let mut newest_key_hits = [0_u32; 2];
        for (index, item_count) in [(0, 1_000), (1, 5_000)] {
            for _ in 0..100_000 {
                newest_key_hits[index] +=
                    u32::from(key_sampler.sample(item_count, &mut rng) == item_count - 1);
            }
            let expected = 1.0 / zeta(0, item_count);
            let hit_fraction = f64::from(newest_key_hits[index]) / 100_000.0;
            assert!(
                (hit_fraction / expected - 1.0).abs() < 0.05,
                "{item_count} items: {hit_fraction}"
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(200))]

        #[test]
        fn keys_are_below_the_number_of_items(
            initial_items in 1_u64..1_000_000,
            added in proptest::collection::vec(0_u64..1_000, 1..20),
            seed: u64,
            kind in 0_usize..3,
        ) {
            let kinds = [Distribution::Zipfian, Distribution::Uniform, Distribution::Latest];
            let mut keys = KeySampler::new(kinds[kind], initial_items);
            let mut rng = SeededRng::from_seed(seed);
            let mut items = initial_items;
            for added in added {
                items += added;
                for _ in 0..20 {
                    prop_assert!(keys.sample(items, &mut rng) < items);
                }
            }
        }

        #[test]
        fn ranks_are_below_the_number_of_items(items in 1_u64..=u64::from(u32::MAX), quantile in 0.0..1.0) {
            let ranks = Zipfian::new(items);
            prop_assert!(ranks.rank(quantile) < items);
            prop_assert!(ranks.rank(1.0 - f64::EPSILON) < items);
            prop_assert_eq!(ranks.rank(0.0), 0);
        }
    }
}
