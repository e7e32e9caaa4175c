//! Key distributions: uniform, Zipfian and latest.
//!
//! The skew constant, the scrambling and the "latest" distribution follow YCSB
//! (Cooper, Silberstein, Tam, Ramakrishnan and Sears,
//! Benchmarking Cloud Serving Systems with YCSB, SoCC 2010), so that results are comparable. The
//! generators are deterministic, and every key is less than the item count.

use kinfold_base::clock::SeededRng;
use rand_distr::{StandardUniform, Zipf};

/// The Zipf exponent (skew) that YCSB uses.
pub const ZIPFIAN_CONSTANT: f64 = 0.99;
/// Number of popularity ranks in YCSB's scrambled Zipfian distribution. Sampled ranks are hashed to
/// item keys, so the skew is independent of the item count.
const SCRAMBLED_RANK_COUNT: u64 = 10_000_000_000;

/// Returns a uniform random number in `[0, 1)`.
pub fn random_fraction(rng: &mut SeededRng) -> f64 {
    rng.sample(StandardUniform)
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

/// Draws a rank in `0..ranks`, where rank `k` has a probability proportional to `1 / (k + 1)^0.99`.
fn zipfian_rank(ranks: u64, rng: &mut SeededRng) -> u64 {
    let distribution = Zipf::new(ranks as f64, ZIPFIAN_CONSTANT).expect("there is a rank");
    (rng.sample(distribution) as u64).min(ranks) - 1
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
pub struct KeySampler {
    distribution: Distribution,
    initial_items: u64,
}

impl KeySampler {
    /// Creates a sampler for an initial count of `items`.
    ///
    /// # Panics
    ///
    /// Panics if `items` is zero.
    pub fn new(distribution: Distribution, items: u64) -> Self {
        assert!(items > 0, "item count must be positive");
        KeySampler { distribution, initial_items: items }
    }

    /// Samples a key, given the current item count.
    pub fn sample(&self, items: u64, rng: &mut SeededRng) -> u64 {
        match self.distribution {
            // Use the initial item count, so that inserts do not change which keys are hot.
            Distribution::Zipfian => {
                hash_rank(zipfian_rank(SCRAMBLED_RANK_COUNT, rng)) % self.initial_items
            }
            Distribution::Uniform => random_below(items, rng),
            Distribution::Latest => items - 1 - zipfian_rank(items, rng),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// YCSB's normalization constant for [`SCRAMBLED_RANK_COUNT`] ranks.
    const SCRAMBLED_ZETA: f64 = 26.469_028_201_783_02;

    #[test]
    fn hot_keys_are_scrambled_and_stable_under_inserts() {
        let key_sampler = KeySampler::new(Distribution::Zipfian, 10_000);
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
        let key_sampler = KeySampler::new(Distribution::Latest, 1_000);
        let mut rng = SeededRng::from_seed(3);
        let mut newest_key_hits = [0_u32; 2];
        for (index, item_count) in [(0, 1_000), (1, 5_000)] {
            for _ in 0..100_000 {
                newest_key_hits[index] +=
                    u32::from(key_sampler.sample(item_count, &mut rng) == item_count - 1);
            }
            let expected =
                1.0 / (1..=item_count).map(|i| (i as f64).powf(-ZIPFIAN_CONSTANT)).sum::<f64>();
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
            let keys = KeySampler::new(kinds[kind], initial_items);
            let mut rng = SeededRng::from_seed(seed);
            let mut items = initial_items;
            for added in added {
                items += added;
                for _ in 0..20 {
                    prop_assert!(keys.sample(items, &mut rng) < items);
                }
            }
        }
    }
}
