//! Checks the clients' operation history against the cluster's final state.
//!
//! Modeled on Jepsen's `set-full` and `counter` checkers:
//!
//! - **Sets**: an acknowledged element missing from the final read is *lost*. If it is only missing
//!   from an earlier read that started after the acknowledgement, it was *stale*. An element that
//!   was neither acknowledged nor seen is *never read*, which is allowed. An element that no client
//!   added is a *phantom*.
//! - **Counters** (increment only): the final value is at least the number of acknowledged
//!   increments, and at most that plus the indeterminate ones.
//! - **Registers** with siblings: every acknowledged value is a final sibling or is transitively
//!   superseded by one.
//!
//! Times are measured at the client: a read starts when it is sent, and an addition completes when
//! its response arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The outcome of a write as observed by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    Acknowledged,
    /// Indeterminate: there was no response, or an error after which the write may still be
    /// applied.
    Unknown,
    /// The request was never sent, so the write was definitely not applied.
    Failed,
}

/// A client's attempt to add an element to a set.
#[derive(Clone, Debug)]
pub struct SetAddition {
    pub path: String,
    pub element: String,
    pub outcome: WriteOutcome,
    pub completed_ms: u64,
}

/// A successful read of a set, with the elements returned.
#[derive(Clone, Debug)]
pub struct SetRead {
    pub path: String,
    pub started_ms: u64,
    pub elements: BTreeSet<String>,
}

/// A register write, with the values that its causal context superseded.
#[derive(Clone, Debug)]
pub struct RegisterWrite {
    pub path: String,
    pub value: String,
    pub superseded_values: BTreeSet<String>,
    pub outcome: WriteOutcome,
}

/// A client's attempt to increment a counter by one.
#[derive(Clone, Debug)]
pub struct CounterIncrement {
    pub path: String,
    pub outcome: WriteOutcome,
}

/// The operations that clients performed during a test.
#[derive(Default, Debug)]
pub struct History {
    pub additions: Vec<SetAddition>,
    pub set_reads: Vec<SetRead>,
    pub writes: Vec<RegisterWrite>,
    pub increments: Vec<CounterIncrement>,
    /// Numbers of (successful, unsuccessful) operations by kind.
    pub operation_counts: BTreeMap<&'static str, (u64, u64)>,
}

impl History {
    pub fn extend(&mut self, other: History) {
        self.additions.extend(other.additions);
        self.set_reads.extend(other.set_reads);
        self.writes.extend(other.writes);
        self.increments.extend(other.increments);
        for (kind, (succeeded, failed)) in other.operation_counts {
            let operation_counts = self.operation_counts.entry(kind).or_default();
            operation_counts.0 += succeeded;
            operation_counts.1 += failed;
        }
    }

    fn paths_of<'h, T>(items: &'h [T], path: impl Fn(&'h T) -> &'h str) -> BTreeSet<&'h str> {
        items.iter().map(path).collect()
    }

    pub fn sets(&self) -> BTreeSet<&str> {
        Self::paths_of(&self.additions, |addition| &addition.path)
    }

    pub fn registers(&self) -> BTreeSet<&str> {
        Self::paths_of(&self.writes, |write| &write.path)
    }

    pub fn counters(&self) -> BTreeSet<&str> {
        Self::paths_of(&self.increments, |increment| &increment.path)
    }

    pub fn paths(&self) -> BTreeSet<&str> {
        let mut paths = self.sets();
        paths.extend(self.registers());
        paths.extend(self.counters());
        paths
    }

    /// Returns the total number of operations and the fraction that succeeded.
    pub fn availability(&self) -> (u64, f64) {
        let succeeded: u64 = self.operation_counts.values().map(|(succeeded, _)| succeeded).sum();
        let failed: u64 = self.operation_counts.values().map(|(_, failed)| failed).sum();
        (succeeded + failed, succeeded as f64 / (succeeded + failed).max(1) as f64)
    }
}

/// The value of each item after the cluster has converged, keyed by URL path.
#[derive(Default, Debug)]
pub struct FinalState {
    pub sets: BTreeMap<String, BTreeSet<String>>,
    pub registers: BTreeMap<String, BTreeSet<String>>,
    pub counters: BTreeMap<String, i64>,
}

/// The result of checking a history: violations and summary counts.
#[derive(Default, Debug)]
pub struct CheckReport {
    /// Descriptions of the consistency violations. Empty if the check passed.
    pub violations: Vec<String>,
    pub acknowledged_writes: usize,
    pub indeterminate_writes: usize,
    pub lost_writes: usize,
    pub stale_elements: usize,
    pub unobserved_writes: usize,
    /// Number of indeterminate writes that turned out to be applied.
    pub applied_indeterminate_writes: usize,
    /// How long each stale element stayed invisible after its acknowledgement, in ascending order.
    pub visible_after_ms: Vec<u64>,
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let visibility_delays_ms = &self.visible_after_ms;
        let percentile = |percent: usize| {
            visibility_delays_ms.get(
                (visibility_delays_ms.len() * percent / 100)
                    .min(visibility_delays_ms.len().saturating_sub(1)),
            )
        };
        write!(
            f,
            "{} acknowledged, {} unknown ({} of them applied), {} lost, {} stale, {} never read",
            self.acknowledged_writes,
            self.indeterminate_writes,
            self.applied_indeterminate_writes,
            self.lost_writes,
            self.stale_elements,
            self.unobserved_writes
        )?;
        if let (false, Some(median), Some(max)) =
            (visibility_delays_ms.is_empty(), percentile(50), visibility_delays_ms.last())
        {
            write!(f, "; stale ones visible after {median} ms (p50), {max} ms at most")?;
        }
        Ok(())
    }
}

/// Checks the sets, registers and counters of a history against the final state.
pub fn check_history(history: &History, final_state: &FinalState) -> CheckReport {
    let mut report = CheckReport::default();
    check_sets(history, final_state, &mut report);
    check_registers(history, final_state, &mut report);
    check_counters(history, final_state, &mut report);
    report.visible_after_ms.sort_unstable();
    report
}

fn check_sets(history: &History, final_state: &FinalState, report: &mut CheckReport) {
    let empty = BTreeSet::new();
    for path in history.sets() {
        let final_values = final_state.sets.get(path).unwrap_or(&empty);
        let reads: Vec<&SetRead> =
            history.set_reads.iter().filter(|read| read.path == path).collect();
        let mut added_elements = BTreeSet::new();
        for addition in history.additions.iter().filter(|addition| addition.path == path) {
            let element = &addition.element;
            let is_present = final_values.contains(element);
            match addition.outcome {
                WriteOutcome::Failed => continue,
                WriteOutcome::Unknown => {
                    report.indeterminate_writes += 1;
                    report.applied_indeterminate_writes += usize::from(is_present);
                    let was_observed =
                        is_present || reads.iter().any(|read| read.elements.contains(element));
                    report.unobserved_writes += usize::from(!was_observed);
                }
                WriteOutcome::Acknowledged => {
                    report.acknowledged_writes += 1;
                    if !is_present {
                        report.lost_writes += 1;
                        report
                            .violations
                            .push(format!("{path}: {element} was acknowledged and is lost"));
                    }
                    let staleness_ms = reads
                        .iter()
                        .filter(|read| {
                            read.started_ms >= addition.completed_ms
                                && !read.elements.contains(element)
                        })
                        .map(|read| read.started_ms - addition.completed_ms)
                        .max();
                    if let Some(after_ms) = staleness_ms {
                        report.stale_elements += 1;
                        report.visible_after_ms.push(after_ms);
                    }
                }
            }
            added_elements.insert(element.as_str());
        }
        let observed_elements = reads.iter().flat_map(|read| &read.elements).chain(final_values);
        let phantoms: BTreeSet<&str> = observed_elements
            .map(String::as_str)
            .filter(|element| !added_elements.contains(element))
            .collect();
        if !phantoms.is_empty() {
            report.violations.push(format!("{path}: phantom elements {phantoms:?}"));
        }
    }
}

fn check_registers(history: &History, final_state: &FinalState, report: &mut CheckReport) {
    let empty = BTreeSet::new();
    for path in history.registers() {
        let final_values = final_state.registers.get(path).unwrap_or(&empty);
        let writes: Vec<&RegisterWrite> =
            history.writes.iter().filter(|write| write.path == path).collect();
        // Compute the transitive closure of the values that the final siblings supersede.
        let mut covered_values: BTreeSet<&str> = final_values.iter().map(String::as_str).collect();
        loop {
            let before = covered_values.len();
            for write in &writes {
                if write.outcome != WriteOutcome::Failed && covered_values.contains(&*write.value) {
                    covered_values.extend(write.superseded_values.iter().map(String::as_str));
                }
            }
            if covered_values.len() == before {
                break;
            }
        }
        for write in &writes {
            let is_covered = covered_values.contains(&*write.value);
            match write.outcome {
                WriteOutcome::Acknowledged => {
                    report.acknowledged_writes += 1;
                    if !is_covered {
                        report.lost_writes += 1;
                        report.violations.push(format!(
                            "{path}: {} was acknowledged, and is neither present nor superseded",
                            write.value
                        ));
                    }
                }
                WriteOutcome::Unknown => {
                    report.indeterminate_writes += 1;
                    report.applied_indeterminate_writes += usize::from(is_covered);
                    report.unobserved_writes += usize::from(!is_covered);
                }
                WriteOutcome::Failed => {}
            }
        }
        let was_written = |value: &&String| {
            writes
                .iter()
                .any(|write| write.value == **value && write.outcome != WriteOutcome::Failed)
        };
        let phantoms: Vec<&String> =
            final_values.iter().filter(|value| !was_written(value)).collect();
        if !phantoms.is_empty() {
            report.violations.push(format!("{path}: phantom values {phantoms:?}"));
        }
    }
}

fn check_counters(history: &History, final_state: &FinalState, report: &mut CheckReport) {
    for path in history.counters() {
        let count_with = |outcome| {
            history
                .increments
                .iter()
                .filter(|increment| increment.path == path && increment.outcome == outcome)
                .count() as i64
        };
        let (acknowledged_count, indeterminate_count) =
            (count_with(WriteOutcome::Acknowledged), count_with(WriteOutcome::Unknown));
        report.acknowledged_writes += acknowledged_count as usize;
        report.indeterminate_writes += indeterminate_count as usize;
        let final_value = final_state.counters.get(path).copied().unwrap_or_default();
        report.lost_writes += usize::try_from(acknowledged_count - final_value).unwrap_or_default();
        report.applied_indeterminate_writes +=
            usize::try_from(final_value - acknowledged_count).unwrap_or_default();
        if !(acknowledged_count..=acknowledged_count + indeterminate_count).contains(&final_value) {
            report.violations.push(format!(
                "{path}: {final_value} were counted of {acknowledged_count} acknowledged and {indeterminate_count} unknown ones"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(items: &[&str]) -> BTreeSet<String> {
        items.iter().map(|text| (*text).to_owned()).collect()
    }

    fn addition(element: &str, outcome: WriteOutcome, completed_ms: u64) -> SetAddition {
        SetAddition { path: "s".to_owned(), element: element.to_owned(), outcome, completed_ms }
    }

    fn write(value: &str, superseded_values: &[&str], outcome: WriteOutcome) -> RegisterWrite {
        RegisterWrite {
            path: "r".to_owned(),
            value: value.to_owned(),
            superseded_values: set(superseded_values),
            outcome,
        }
    }

    #[test]
    fn set_check_distinguishes_lost_stale_and_unknown() {
        let read = |started_ms, elements: &[&str]| SetRead {
            path: "s".to_owned(),
            started_ms,
            elements: set(elements),
        };
        let history = History {
            additions: vec![
                addition("kept", WriteOutcome::Acknowledged, 10),
                addition("late", WriteOutcome::Acknowledged, 20),
                addition("lost", WriteOutcome::Acknowledged, 30),
                addition("maybe", WriteOutcome::Unknown, 40),
                addition("gone", WriteOutcome::Unknown, 50),
                addition("refused", WriteOutcome::Failed, 60),
            ],
            set_reads: vec![
                read(15, &["kept"]),
                read(35, &["kept", "lost"]),
                read(45, &["kept", "late"]),
            ],
            ..History::default()
        };
        let final_state = FinalState {
            sets: [("s".to_owned(), set(&["kept", "late", "maybe"]))].into(),
            ..FinalState::default()
        };
        let report = check_history(&history, &final_state);
        assert_eq!((report.acknowledged_writes, report.indeterminate_writes), (3, 2));
        assert_eq!(
            (report.lost_writes, report.unobserved_writes, report.applied_indeterminate_writes),
            (1, 1, 1)
        );
        // The last read missed `lost` and the read before it missed `late`, each 15 ms after the
        // acknowledgement.
        assert_eq!(report.visible_after_ms, [15, 15]);
        assert_eq!(report.violations.len(), 1, "{:?}", report.violations);
        let final_state = FinalState {
            sets: [("s".to_owned(), set(&["kept", "late", "lost", "refused", "x"]))].into(),
            ..FinalState::default()
        };
        let report = check_history(&history, &final_state);
        assert!(report.violations[0].contains(r#"{"refused", "x"}"#), "{:?}", report.violations);
    }

    #[test]
    fn register_check_follows_superseded_writes_transitively() {
        use WriteOutcome::{Acknowledged, Failed, Unknown};
        let violations_for = |writes: &[RegisterWrite], final_values: &[&str]| {
            let history = History { writes: writes.to_vec(), ..History::default() };
            let final_state = FinalState {
                registers: [("r".to_owned(), set(final_values))].into(),
                ..FinalState::default()
            };
            check_history(&history, &final_state).violations
        };
        let first = write("1", &[], Acknowledged);
        let second = write("2", &["1"], Unknown);
        let third = write("3", &["2"], Acknowledged);
        let all = [first.clone(), second.clone(), third];
        assert!(violations_for(&all, &["3"]).is_empty());
        assert!(violations_for(&all[..2], &["1"]).is_empty());
        assert!(violations_for(&all[..2], &["2"]).is_empty());
        assert_eq!(violations_for(&all, &["2"]).len(), 1, "the third is lost");
        assert_eq!(violations_for(&all[..2], &[]).len(), 1, "the first is lost");
        // A write that was never sent supersedes nothing and must not appear.
        let unsent = [first, write("4", &["1"], Failed)];
        assert_eq!(violations_for(&unsent, &["4"]).len(), 2);
    }

    #[test]
    fn counter_check_enforces_lower_and_upper_bound() {
        let increment = |outcome| CounterIncrement { path: "c".to_owned(), outcome };
        let history = History {
            increments: vec![
                increment(WriteOutcome::Acknowledged),
                increment(WriteOutcome::Acknowledged),
                increment(WriteOutcome::Unknown),
                increment(WriteOutcome::Failed),
            ],
            ..History::default()
        };
        for (final_value, is_valid) in [(1, false), (2, true), (3, true), (4, false)] {
            let final_state = FinalState {
                counters: [("c".to_owned(), final_value)].into(),
                ..FinalState::default()
            };
            assert_eq!(
                check_history(&history, &final_state).violations.is_empty(),
                is_valid,
                "{final_value}"
            );
        }
    }
}
