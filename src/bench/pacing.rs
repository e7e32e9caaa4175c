//! Computes the send times of an open-loop benchmark.
//!
//! The schedule is deterministic for a given seed, monotonic, independent of the responses, and
//! matches the requested rate on average. A stalled cluster therefore keeps getting requests, and
//! their queueing delay is part of the measured latency (Schroeder, Wierman and Harchol-Balter,
//! Open Versus Closed: A Cautionary Tale, NSDI 2006).

use super::keys::fraction;
use crate::clock::Dice;

const NS_PER_SECOND: f64 = 1e9;

/// Arrival process of open-loop requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Arrivals {
    /// A Poisson process, which models many independent clients.
    Poisson,
    /// Requests arrive at fixed intervals.
    Even,
}

impl Arrivals {
    /// Returns the name used in flags and reports.
    pub fn name(self) -> &'static str {
        match self {
            Arrivals::Poisson => "poisson",
            Arrivals::Even => "even",
        }
    }
}

/// Generates the send times of an open loop.
pub struct Schedule {
    arrivals: Arrivals,
    per_second: f64,
    dice: Dice,
    /// Number of send times generated so far.
    count: u64,
    /// The most recent send time, in seconds since the start.
    at_s: f64,
}

impl Schedule {
    /// Creates a schedule with a mean rate of `per_second` requests per second.
    ///
    /// # Panics
    ///
    /// Panics if the rate is not positive.
    pub fn new(arrivals: Arrivals, per_second: f64, seed: u64) -> Self {
        assert!(per_second > 0.0, "a rate is above zero");
        Schedule { arrivals, per_second, dice: Dice::from_seed(seed), count: 0, at_s: 0.0 }
    }

    /// Returns the next send time, in nanoseconds since the start.
    pub fn next_ns(&mut self) -> u64 {
        self.count += 1;
        self.at_s = match self.arrivals {
            // Compute from the count, so that rounding errors do not accumulate.
            Arrivals::Even => self.count as f64 / self.per_second,
            // The random fraction is below 1, so the logarithm is finite.
            Arrivals::Poisson => {
                self.at_s - (1.0 - fraction(&mut self.dice)).ln() / self.per_second
            }
        };
        (self.at_s * NS_PER_SECOND) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn due(arrivals: Arrivals, per_second: f64, seed: u64, count: usize) -> Vec<u64> {
        let mut schedule = Schedule::new(arrivals, per_second, seed);
        (0..count).map(|_| schedule.next_ns()).collect()
    }

    #[test]
    fn even_ones_come_like_a_clock() {
        let at_ns = due(Arrivals::Even, 4.0, 1, 4);
        assert_eq!(at_ns, [250_000_000, 500_000_000, 750_000_000, 1_000_000_000]);
        // The schedule does not drift after a day.
        let mut schedule = Schedule::new(Arrivals::Even, 3.0, 1);
        schedule.count = 3 * 86_400 - 1;
        assert_eq!(schedule.next_ns(), 86_400_000_000_000);
    }

    /// The inter-arrival times of a Poisson process have a standard deviation equal to their mean.
    #[test]
    fn poisson_ones_come_as_they_like() {
        let at_ns = due(Arrivals::Poisson, 1_000.0, 5, 100_000);
        let gaps: Vec<f64> = at_ns.windows(2).map(|two| (two[1] - two[0]) as f64).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean / 1e6 - 1.0).abs() < 0.02, "{mean}");
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.02, "{variance}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn time_goes_one_way_and_the_rate_is_kept(
            per_second in 10.0..1e6_f64,
            seed: u64,
            even: bool,
        ) {
            let arrivals = if even { Arrivals::Even } else { Arrivals::Poisson };
            let at_ns = due(arrivals, per_second, seed, 5_000);
            prop_assert!(at_ns.is_sorted());
            let rate = 5_000.0 / (at_ns[4_999] as f64 / 1e9);
            prop_assert!((rate / per_second - 1.0).abs() < 0.1, "{}", rate);
            prop_assert_eq!(at_ns, due(arrivals, per_second, seed, 5_000));
        }
    }
}
