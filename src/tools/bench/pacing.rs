//! Computes the send times of an open-loop benchmark.
//!
//! The schedule is deterministic for a given seed, monotonic, independent of the responses, and
//! matches the requested rate on average. A stalled cluster therefore keeps getting requests, and
//! their queueing delay is part of the measured latency (Schroeder, Wierman and Harchol-Balter,
//! Open Versus Closed: A Cautionary Tale, NSDI 2006).

use kinfold_base::clock::SeededRng;

use super::keys::random_fraction;

const NS_PER_SECOND: f64 = 1e9;

/// Arrival process of open-loop requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ArrivalProcess {
    /// A Poisson process, which models many independent clients.
    Poisson,
    /// Requests arrive at fixed intervals.
    Even,
}

impl ArrivalProcess {
    /// Returns the arrival process's name in command-line flags and benchmark reports.
    pub fn name(self) -> &'static str {
        match self {
            ArrivalProcess::Poisson => "poisson",
            ArrivalProcess::Even => "even",
        }
    }
}

/// Generates the send times of an open loop.
pub struct ArrivalSchedule {
    arrival_process: ArrivalProcess,
    per_second: f64,
    rng: SeededRng,
    /// Number of send times generated so far.
    arrival_count: u64,
    /// The most recent send time, in seconds since the start.
    last_arrival_s: f64,
}

impl ArrivalSchedule {
    /// Creates a schedule with a mean rate of `per_second` requests per second.
    ///
    /// # Panics
    ///
    /// Panics if the rate is not positive.
    pub fn new(arrival_process: ArrivalProcess, per_second: f64, seed: u64) -> Self {
        assert!(per_second > 0.0, "rate must be positive");
        ArrivalSchedule {
            arrival_process,
            per_second,
            rng: SeededRng::from_seed(seed),
            arrival_count: 0,
            last_arrival_s: 0.0,
        }
    }

    /// Returns the next send time, in nanoseconds since the start.
    pub fn next_send_time_ns(&mut self) -> u64 {
        self.arrival_count += 1;
        self.last_arrival_s = match self.arrival_process {
            // Compute the send time from the request count instead of adding up intervals, so that
            // rounding errors do not accumulate.
            ArrivalProcess::Even => self.arrival_count as f64 / self.per_second,
            // Add an exponentially distributed gap. The random fraction is below 1, so the
            // logarithm is finite.
            ArrivalProcess::Poisson => {
                self.last_arrival_s - (1.0 - random_fraction(&mut self.rng)).ln() / self.per_second
            }
        };
        (self.last_arrival_s * NS_PER_SECOND) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn arrival_times(
        arrivals: ArrivalProcess,
        per_second: f64,
        seed: u64,
        count: usize,
    ) -> Vec<u64> {
        let mut schedule = ArrivalSchedule::new(arrivals, per_second, seed);
        (0..count).map(|_| schedule.next_send_time_ns()).collect()
    }

    #[test]
    fn even_arrivals_have_fixed_intervals() {
        let times_ns = arrival_times(ArrivalProcess::Even, 4.0, 1, 4);
        assert_eq!(times_ns, [250_000_000, 500_000_000, 750_000_000, 1_000_000_000]);
        // Check that send times have not drifted after one day at three requests per second.
        let mut schedule = ArrivalSchedule::new(ArrivalProcess::Even, 3.0, 1);
        schedule.arrival_count = 3 * 86_400 - 1;
        assert_eq!(schedule.next_send_time_ns(), 86_400_000_000_000);
    }

    /// The inter-arrival times of a Poisson process have a standard deviation equal to their mean.
    #[test]
    fn poisson_arrivals_have_exponential_gaps() {
        let times_ns = arrival_times(ArrivalProcess::Poisson, 1_000.0, 5, 100_000);
        let gaps: Vec<f64> = times_ns.windows(2).map(|pair| (pair[1] - pair[0]) as f64).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean / 1e6 - 1.0).abs() < 0.02, "{mean}");
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.02, "{variance}");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]

        #[test]
        fn schedule_is_monotonic_deterministic_and_matches_rate(
            per_second in 10.0..1e6_f64,
            seed: u64,
            even: bool,
        ) {
            let arrivals = if even { ArrivalProcess::Even } else { ArrivalProcess::Poisson };
            let times_ns = arrival_times(arrivals, per_second, seed, 5_000);
            prop_assert!(times_ns.is_sorted());
            let rate = 5_000.0 / (times_ns[4_999] as f64 / 1e9);
            prop_assert!((rate / per_second - 1.0).abs() < 0.1, "{}", rate);
            prop_assert_eq!(times_ns, arrival_times(arrivals, per_second, seed, 5_000));
        }
    }
}
