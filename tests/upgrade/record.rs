//! Records the outcomes of client writes during an upgrade, and checks reads against them.
//!
//! Each item is modeled as a set of values: acknowledged values must be present, indeterminate ones
//! may be, and no others are allowed. A register is a set in which each write replaces the values
//! that its client had read. [`ClientHistory::assert_consistent`] reads every item through every
//! node, with `r=1` and `r=all`.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::http::values;
use crate::common::{Cluster, Expect, Reply};

/// How an item's values are represented in a read response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// The values are the keys of a JSON object, each with quantity 1.
    Cart,
    /// Each value is a separate sibling.
    Siblings,
}

impl Shape {
    /// Returns the URL for reading an item in this format, with extra query parameters.
    pub fn path(self, item: &str, parameters: &str) -> String {
        match self {
            Shape::Cart => format!("{item}?{parameters}"),
            Shape::Siblings => format!("{item}?siblings=true&{parameters}"),
        }
    }

    /// Extracts the values from a response. A cart entry whose quantity is not 1 yields a different
    /// string, so that duplicates are detected.
    pub fn values(self, reply: &Reply) -> BTreeSet<String> {
        if reply.status == 404 {
            return BTreeSet::new();
        }
        match self {
            Shape::Cart => {
                let cart = reply.document();
                let entries = cart.as_object().expect("a cart").iter();
                let name = |(name, quantity): (&String, &serde_json::Value)| {
                    if *quantity == 1 { name.clone() } else { format!("{name}, {quantity} times") }
                };
                entries.map(name).collect()
            }
            Shape::Siblings => values(&reply.siblings())
                .into_iter()
                .map(|value| String::from_utf8(value.to_vec()).expect("text"))
                .collect(),
        }
    }
}

/// The values that an item must or may contain.
#[derive(Clone, Debug)]
pub struct Contents {
    shape: Shape,
    /// Values whose writes were acknowledged.
    certain: BTreeSet<String>,
    /// Values that may or may not be present, because a write's outcome is indeterminate.
    perhaps: BTreeSet<String>,
}

impl Contents {
    fn new(shape: Shape) -> Self {
        Contents { shape, certain: BTreeSet::new(), perhaps: BTreeSet::new() }
    }

    /// Describes the missing and unexpected values in `actual`, or returns `None` if there are
    /// none.
    fn fault(&self, shown: &BTreeSet<String>) -> Option<String> {
        let missing: Vec<_> = self.certain.difference(shown).collect();
        let known = &self.certain | &self.perhaps;
        let strange: Vec<_> = shown.difference(&known).collect();
        (!missing.is_empty() || !strange.is_empty())
            .then(|| format!("missing {missing:?}, and not to be there {strange:?}"))
    }
}

/// The outcome of a write as observed by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Written {
    Acknowledged,
    /// Acknowledged after an indeterminate first attempt, so the value may be stored twice.
    Repeated,
    Perhaps,
}

/// The expected item contents, request counts and violations that clients have recorded.
#[derive(Default, Debug)]
pub struct Record {
    items: BTreeMap<String, Contents>,
    /// Number of requests that succeeded.
    pub served: usize,
    /// Number of requests that failed on one node and succeeded on the next.
    pub cured: usize,
    /// Errors of operations that were not retried because they may have been applied.
    pub unclear: Vec<String>,
    /// Inconsistent reads, and requests that failed on both attempts.
    pub wrong: Vec<String>,
}

impl Record {
    fn contents(&mut self, item: &str, shape: Shape) -> &mut Contents {
        let items = self.items.entry(item.to_owned());
        items.or_insert_with(|| Contents::new(shape))
    }

    /// Records a write that adds a value to an item without removing any.
    pub fn added(&mut self, item: &str, shape: Shape, value: String, written: Written) {
        let contents = self.contents(item, shape);
        match written {
            Written::Perhaps => contents.perhaps.insert(value),
            Written::Acknowledged | Written::Repeated => contents.certain.insert(value),
        };
    }

    /// Records a write that replaces an item's values, or deletes them if `value` is `None`.
    pub fn replaced(&mut self, item: &str, value: Option<String>, written: Written) {
        let contents = self.contents(item, Shape::Siblings);
        if written == Written::Perhaps {
            contents.perhaps.append(&mut contents.certain);
            contents.perhaps.extend(value);
            return;
        }
        contents.certain.clear();
        if written == Written::Repeated {
            // The first attempt may surface as a sibling long after the retry was overwritten.
            contents.perhaps.extend(value.clone());
        }
        contents.certain.extend(value);
    }

    /// Checks a read against the expected values. For a shared item, only missing values are
    /// violations.
    pub fn read(&mut self, item: &str, shown: &BTreeSet<String>, is_shared: bool) {
        let Some(contents) = self.items.get(item) else {
            return;
        };
        let fault = if is_shared {
            contents.fault(&(shown & &contents.certain))
        } else {
            contents.fault(shown)
        };
        if let Some(fault) = fault {
            self.wrong.push(format!("a read of {item}: {fault}"));
        }
    }

    /// Merges another client's history into this one.
    pub fn extend(&mut self, other: Record) {
        for (item, contents) in other.items {
            let mine = self.contents(&item, contents.shape);
            mine.certain.extend(contents.certain);
            mine.perhaps.extend(contents.perhaps);
        }
        self.served += other.served;
        self.cured += other.cured;
        self.unclear.extend(other.unclear);
        self.wrong.extend(other.wrong);
    }

    /// Returns the URL paths of all written items.
    pub fn items(&self) -> impl Iterator<Item = &str> {
        self.items.keys().map(String::as_str)
    }

    /// Asserts that no violation was recorded, and that all nodes return identical, expected values
    /// for every item.
    #[track_caller]
    pub fn judge(&self, cluster: &Cluster) {
        assert!(self.wrong.is_empty(), "{}", self.wrong.join("\n"));
        let mut faults = Vec::new();
        for (item, contents) in &self.items {
            let mut first = None;
            for node in &cluster.nodes {
                for quorum in ["r=1", "r=all"] {
                    let place = format!("{item} through {} with {quorum}", node.name);
                    let reply = node.http().get(&contents.shape.path(item, quorum));
                    if let Some(fault) = contents.fault(&contents.shape.values(&reply)) {
                        faults.push(format!("{place}: {fault}"));
                    }
                    let context = reply.context().map(str::to_owned);
                    let told = (reply.status, context, reply.body);
                    let first = first.get_or_insert_with(|| told.clone());
                    if *first != told {
                        faults.push(format!("{place}: {told:?}, and before {first:?}"));
                    }
                }
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }
}
