//! Records the outcomes of client writes during an upgrade, and checks reads against them.
//!
//! Each item is modeled as a set of values: acknowledged values must be present, indeterminate ones
//! may be, and no others are allowed. A register is a set in which each write replaces the values
//! that its client had read. [`ClientHistory::assert_consistent`] reads every item through every
//! node, with `r=1` and `r=all`.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::http::values;
use crate::common::{Cluster, Reply, ResponseExt};

/// How an item's values are represented in a read response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemFormat {
    /// The values are the keys of a JSON object, each with quantity 1.
    Cart,
    /// Each value is a separate sibling.
    Siblings,
}

impl ItemFormat {
    /// Returns the URL for reading an item in this format, with extra query parameters.
    pub fn path(self, item: &str, parameters: &str) -> String {
        match self {
            ItemFormat::Cart => format!("{item}?{parameters}"),
            ItemFormat::Siblings => format!("{item}?siblings=true&{parameters}"),
        }
    }

    /// Extracts the values from a response. A cart entry whose quantity is not 1 yields a different
    /// string, so that duplicates are detected.
    pub fn values(self, response: &Reply) -> BTreeSet<String> {
        if response.status == 404 {
            return BTreeSet::new();
        }
        match self {
            ItemFormat::Cart => {
                let cart = response.json_body();
                let entries = cart.as_object().expect("a cart").iter();
                let name = |(name, quantity): (&String, &serde_json::Value)| {
                    if *quantity == 1 { name.clone() } else { format!("{name}, {quantity} times") }
                };
                entries.map(name).collect()
            }
            ItemFormat::Siblings => values(&response.siblings())
                .into_iter()
                .map(|value| String::from_utf8(value.to_vec()).expect("text"))
                .collect(),
        }
    }
}

/// The values that an item must or may contain.
#[derive(Clone, Debug)]
pub struct ExpectedValues {
    format: ItemFormat,
    /// Values whose writes were acknowledged.
    required_values: BTreeSet<String>,
    /// Values that may or may not be present, because a write's outcome is indeterminate.
    optional_values: BTreeSet<String>,
}

impl ExpectedValues {
    fn new(format: ItemFormat) -> Self {
        ExpectedValues {
            format,
            required_values: BTreeSet::new(),
            optional_values: BTreeSet::new(),
        }
    }

    /// Describes the missing and unexpected values in `actual`, or returns `None` if there are
    /// none.
    fn mismatch(&self, actual: &BTreeSet<String>) -> Option<String> {
        let missing_values: Vec<_> = self.required_values.difference(actual).collect();
        let allowed_values = &self.required_values | &self.optional_values;
        let unexpected_values: Vec<_> = actual.difference(&allowed_values).collect();
        (!missing_values.is_empty() || !unexpected_values.is_empty())
            .then(|| format!("missing {missing_values:?}, unexpected {unexpected_values:?}"))
    }
}

/// The outcome of a write as observed by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteOutcome {
    Acknowledged,
    /// Acknowledged after an indeterminate first attempt, so the value may be stored twice.
    AcknowledgedOnRetry,
    Indeterminate,
}

/// The expected item contents, request counts and violations that clients have recorded.
#[derive(Default, Debug)]
pub struct ClientHistory {
    items: BTreeMap<String, ExpectedValues>,
    /// Number of requests that succeeded.
    pub completed_requests: usize,
    /// Number of requests that failed on one node and succeeded on the next.
    pub successful_retries: usize,
    /// Errors of operations that were not retried because they may have been applied.
    pub indeterminate_errors: Vec<String>,
    /// Inconsistent reads, and requests that failed on both attempts.
    pub violations: Vec<String>,
}

impl ClientHistory {
    fn expected_values_mut(&mut self, item: &str, format: ItemFormat) -> &mut ExpectedValues {
        let items = self.items.entry(item.to_owned());
        items.or_insert_with(|| ExpectedValues::new(format))
    }

    /// Records a write that adds a value to an item without removing any.
    pub fn record_add(
        &mut self,
        item: &str,
        format: ItemFormat,
        value: String,
        outcome: WriteOutcome,
    ) {
        let expected = self.expected_values_mut(item, format);
        match outcome {
            WriteOutcome::Indeterminate => expected.optional_values.insert(value),
            WriteOutcome::Acknowledged | WriteOutcome::AcknowledgedOnRetry => {
                expected.required_values.insert(value)
            }
        };
    }

    /// Records a write that replaces an item's values, or deletes them if `value` is `None`.
    pub fn record_overwrite(&mut self, item: &str, value: Option<String>, outcome: WriteOutcome) {
        let expected = self.expected_values_mut(item, ItemFormat::Siblings);
        if outcome == WriteOutcome::Indeterminate {
            expected.optional_values.append(&mut expected.required_values);
            expected.optional_values.extend(value);
            return;
        }
        expected.required_values.clear();
        if outcome == WriteOutcome::AcknowledgedOnRetry {
            // Keep allowing this value in later reads: the first attempt may appear as a sibling
            // long after the retry was overwritten.
            expected.optional_values.extend(value.clone());
        }
        expected.required_values.extend(value);
    }

    /// Checks a read against the expected values. For an item that several clients write, extra
    /// values are allowed and only missing values are violations.
    pub fn check_read(&mut self, item: &str, actual: &BTreeSet<String>, is_shared: bool) {
        let Some(expected) = self.items.get(item) else {
            return;
        };
        let mismatch = if is_shared {
            expected.mismatch(&(actual & &expected.required_values))
        } else {
            expected.mismatch(actual)
        };
        if let Some(mismatch) = mismatch {
            self.violations.push(format!("a read of {item}: {mismatch}"));
        }
    }

    /// Merges another client's history into this one.
    pub fn extend(&mut self, other: ClientHistory) {
        for (item, expected) in other.items {
            let merged = self.expected_values_mut(&item, expected.format);
            merged.required_values.extend(expected.required_values);
            merged.optional_values.extend(expected.optional_values);
        }
        self.completed_requests += other.completed_requests;
        self.successful_retries += other.successful_retries;
        self.indeterminate_errors.extend(other.indeterminate_errors);
        self.violations.extend(other.violations);
    }

    /// Returns the URL paths of all written items.
    pub fn items(&self) -> impl Iterator<Item = &str> {
        self.items.keys().map(String::as_str)
    }

    /// Asserts that no violation was recorded, and that all nodes return identical, expected values
    /// for every item.
    #[track_caller]
    pub fn assert_consistent(&self, cluster: &Cluster) {
        assert!(self.violations.is_empty(), "{}", self.violations.join("\n"));
        let mut mismatches = Vec::new();
        for (item, expected) in &self.items {
            let mut first = None;
            for node in &cluster.nodes {
                for quorum in ["r=1", "r=all"] {
                    let location = format!("{item} through {} with {quorum}", node.name);
                    let response = node.http().get(&expected.format.path(item, quorum));
                    if let Some(mismatch) = expected.mismatch(&expected.format.values(&response)) {
                        mismatches.push(format!("{location}: {mismatch}"));
                    }
                    let context = response.context().map(str::to_owned);
                    let observed_response = (response.status, context, response.body);
                    let first = first.get_or_insert_with(|| observed_response.clone());
                    if *first != observed_response {
                        mismatches.push(format!(
                            "{location}: {observed_response:?}, and before {first:?}"
                        ));
                    }
                }
            }
        }
        assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    }
}
