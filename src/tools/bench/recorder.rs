//! Latency histograms by operation and outcome.
//!
//! Every started operation is counted once, and outcomes never share a histogram. Latencies have
//! three significant digits and are capped at [`MAX_LATENCY_US`]. Each combination of operation and
//! outcome that occurs uses 150 KB.

use hdrhistogram::Histogram;

use super::workload::Operation;

/// Upper bound of the latency histograms. It exceeds any request timeout.
pub const MAX_LATENCY_US: u64 = 120_000_000;
/// Precision of the latency histograms.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Outcome of a benchmark operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Outcome {
    /// The operation succeeded.
    Ok,
    /// A read returned unmerged siblings (HTTP 300).
    Siblings,
    /// A read found no item (404).
    Absent,
    /// 503 `overloaded`: the node reached its limit of concurrent requests.
    Overloaded,
    /// 503 or 504 `quorum_unmet`: too few replicas responded.
    QuorumUnmet,
    /// 429 `throttled`: the table's rate limit was exceeded.
    Throttled,
    /// 409 `too_many_siblings`: the write would exceed the item's sibling limit.
    TooManySiblings,
    /// Any other error response.
    Rejected,
    /// The request timed out or the connection failed.
    NoResponse,
}

impl Outcome {
    /// All outcomes, in report order.
    pub const ALL: [Outcome; 9] = [
        Outcome::Ok,
        Outcome::Siblings,
        Outcome::Absent,
        Outcome::Overloaded,
        Outcome::QuorumUnmet,
        Outcome::Throttled,
        Outcome::TooManySiblings,
        Outcome::Rejected,
        Outcome::NoResponse,
    ];

    /// Returns the label used in text reports.
    pub fn name(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Siblings => "siblings (300)",
            Outcome::Absent => "absent (404)",
            Outcome::Overloaded => "overloaded (503)",
            Outcome::QuorumUnmet => "quorum unmet (503, 504)",
            Outcome::Throttled => "throttled (429)",
            Outcome::TooManySiblings => "too many siblings (409)",
            Outcome::Rejected => "refused",
            Outcome::NoResponse => "no response",
        }
    }

    /// Returns this outcome's field name in JSON reports.
    pub fn json_key(self) -> &'static str {
        match self {
            Outcome::Ok => "ok",
            Outcome::Siblings => "siblings",
            Outcome::Absent => "absent",
            Outcome::Overloaded => "overloaded",
            Outcome::QuorumUnmet => "quorum_unmet",
            Outcome::Throttled => "throttled",
            Outcome::TooManySiblings => "too_many_siblings",
            Outcome::Rejected => "refused",
            Outcome::NoResponse => "no_answer",
        }
    }

    /// Returns true if the request was served. Siblings and "not found" count as success.
    pub fn is_success(self) -> bool {
        matches!(self, Outcome::Ok | Outcome::Siblings | Outcome::Absent)
    }
}

/// Creates an empty latency histogram.
fn new_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, MAX_LATENCY_US, SIGNIFICANT_DIGITS)
        .expect("histogram bounds are valid")
}

type HistogramsByOutcome = [Option<Box<Histogram<u64>>>; Outcome::ALL.len()];

/// Latency histograms and failure details for one time interval.
#[derive(Clone, Default)]
pub struct LatencyRecorder {
    latencies_us: [HistogramsByOutcome; Operation::ALL.len()],
    /// Delay between the scheduled and actual send times of open-loop requests.
    send_delay_us: Option<Box<Histogram<u64>>>,
    /// Largest `Retry-After` value received, in seconds.
    pub max_retry_after_s: u64,
    /// Error message of the first failed operation.
    pub first_failure: Option<String>,
}

impl LatencyRecorder {
    /// Records the latency of one operation.
    pub fn record(&mut self, operation: Operation, outcome: Outcome, latency_us: u64) {
        self.record_n(operation, outcome, latency_us, 1);
    }

    /// Records `count` operations that were sent in one batch and so have the same latency.
    pub fn record_n(
        &mut self,
        operation: Operation,
        outcome: Outcome,
        latency_us: u64,
        count: u64,
    ) {
        self.latencies_us[operation as usize][outcome as usize]
            .get_or_insert_with(|| Box::new(new_histogram()))
            .saturating_record_n(latency_us, count);
    }

    /// Records how long after its scheduled time a request was sent.
    pub fn record_send_delay(&mut self, send_delay_us: u64) {
        self.send_delay_us
            .get_or_insert_with(|| Box::new(new_histogram()))
            .saturating_record(send_delay_us);
    }

    /// Stores the error message if this is the first failure.
    pub fn record_failure(&mut self, message: impl FnOnce() -> String) {
        if self.first_failure.is_none() {
            self.first_failure = Some(message());
        }
    }

    /// Adds another recorder's samples to this one.
    pub fn merge(&mut self, other: &LatencyRecorder) {
        for (target, other_histograms) in self.latencies_us.iter_mut().zip(&other.latencies_us) {
            for (target, other) in target.iter_mut().zip(other_histograms) {
                merge_histogram(target, other);
            }
        }
        merge_histogram(&mut self.send_delay_us, &other.send_delay_us);
        self.max_retry_after_s = self.max_retry_after_s.max(other.max_retry_after_s);
        if let Some(failure) = &other.first_failure {
            self.record_failure(|| failure.clone());
        }
    }

    /// Resets all counts, keeping the histograms allocated.
    pub fn clear(&mut self) {
        let histograms = self.latencies_us.iter_mut().flatten();
        for histogram in histograms.chain([&mut self.send_delay_us]).flatten() {
            histogram.reset();
        }
        self.max_retry_after_s = 0;
        self.first_failure = None;
    }

    /// Returns the latency histogram for an operation and outcome, or `None` if it has no samples.
    pub fn latencies_us(&self, operation: Operation, outcome: Outcome) -> Option<&Histogram<u64>> {
        self.latencies_us[operation as usize][outcome as usize]
            .as_deref()
            .filter(|latencies| !latencies.is_empty())
    }

    /// Returns the histogram of open-loop send delays, or `None` if it has no samples.
    pub fn send_delay_us(&self) -> Option<&Histogram<u64>> {
        self.send_delay_us.as_deref().filter(|delays| !delays.is_empty())
    }

    /// Returns the number of samples for an operation and outcome.
    pub fn sample_count(&self, operation: Operation, outcome: Outcome) -> u64 {
        let latencies = self.latencies_us(operation, outcome);
        latencies.map_or(0, Histogram::len)
    }

    /// Counts the workload operations whose outcome matches `filter`. Excludes the extra reads that
    /// fetch a causal context for an update.
    pub fn operation_count(&self, filter: impl Fn(Outcome) -> bool) -> u64 {
        Operation::ALL
            .into_iter()
            .filter(|operation| *operation != Operation::ReadForContext)
            .flat_map(|operation| Outcome::ALL.map(|outcome| (operation, outcome)))
            .filter(|(_, outcome)| filter(*outcome))
            .map(|(operation, outcome)| self.sample_count(operation, outcome))
            .sum()
    }
}

fn merge_histogram(target: &mut Option<Box<Histogram<u64>>>, other: &Option<Box<Histogram<u64>>>) {
    let Some(other) = other.as_deref().filter(|other| !other.is_empty()) else {
        return;
    };
    target
        .get_or_insert_with(|| Box::new(new_histogram()))
        .add(other)
        .expect("all histograms have the same bounds");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_have_separate_histograms() {
        let mut recorder = LatencyRecorder::default();
        for latency_us in 1..=100 {
            recorder.record(Operation::Read, Outcome::Ok, latency_us);
        }
        recorder.record(Operation::Read, Outcome::Overloaded, 1_000_000);
        recorder.record(Operation::Update, Outcome::Ok, 5_000);
        let read_latencies = recorder.latencies_us(Operation::Read, Outcome::Ok).unwrap();
        assert_eq!((read_latencies.len(), read_latencies.max()), (100, 100));
        assert_eq!(read_latencies.value_at_quantile(0.5), 50);
        assert_eq!(recorder.operation_count(|_| true), 102);
        assert_eq!(recorder.operation_count(Outcome::is_success), 101);
        assert!(recorder.latencies_us(Operation::Insert, Outcome::Ok).is_none());
    }

    #[test]
    fn merge_accumulates_and_clear_resets() {
        let mut total_recorder = LatencyRecorder::default();
        let mut interval_recorder = LatencyRecorder::default();
        for round in 1..=3 {
            interval_recorder.record(Operation::Insert, Outcome::NoResponse, MAX_LATENCY_US * 2);
            interval_recorder.record(Operation::ReadForContext, Outcome::Ok, 10);
            interval_recorder.record_send_delay(7);
            interval_recorder.max_retry_after_s = round;
            interval_recorder.record_failure(|| format!("failure {round}"));
            total_recorder.merge(&interval_recorder);
            interval_recorder.clear();
            assert_eq!(interval_recorder.operation_count(|_| true), 0);
            assert!(interval_recorder.send_delay_us().is_none());
        }
        assert_eq!(
            total_recorder.operation_count(|_| true),
            3,
            "context reads are not workload operations"
        );
        assert_eq!(total_recorder.sample_count(Operation::ReadForContext, Outcome::Ok), 3);
        assert_eq!(total_recorder.send_delay_us().map(Histogram::len), Some(3));
        assert_eq!(total_recorder.max_retry_after_s, 3);
        assert_eq!(total_recorder.first_failure.as_deref(), Some("failure 1"));
    }

    #[test]
    fn all_arrays_are_in_discriminant_order() {
        for (index, operation) in Operation::ALL.into_iter().enumerate() {
            assert_eq!(operation as usize, index);
        }
        for (index, outcome) in Outcome::ALL.into_iter().enumerate() {
            assert_eq!(outcome as usize, index);
        }
    }
}
