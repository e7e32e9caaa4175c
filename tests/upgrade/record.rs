//! What clients were told, and whether it is true.
//!
//! Promises: an item is taken for a set of values. Those whose write was
//! acknowledged have to be there; those whose write may have been stored may be
//! there, or not; nothing else is. A register is a set in which each write takes the
//! place of what its client had read. [`Record::judge`] looks at every item through
//! every node, with one replica asked and with all.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::http::values;
use crate::common::{Cluster, Expect, Reply};

/// How an item's table shows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// The keys of a JSON object, each with the quantity 1.
    Cart,
    /// The values of the siblings.
    Siblings,
}

impl Shape {
    /// What to ask for, further parameters included.
    pub fn path(self, item: &str, parameters: &str) -> String {
        match self {
            Shape::Cart => format!("{item}?{parameters}"),
            Shape::Siblings => format!("{item}?siblings=true&{parameters}"),
        }
    }

    /// The values that an answer shows. A quantity other than 1 makes another value.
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

/// What an item has to hold.
#[derive(Clone, Debug)]
pub struct Contents {
    shape: Shape,
    /// Written and acknowledged.
    certain: BTreeSet<String>,
    /// Written, and nobody knows whether it was stored.
    perhaps: BTreeSet<String>,
}

impl Contents {
    fn new(shape: Shape) -> Self {
        Contents { shape, certain: BTreeSet::new(), perhaps: BTreeSet::new() }
    }

    /// What is wrong with an item that shows these values.
    fn fault(&self, shown: &BTreeSet<String>) -> Option<String> {
        let missing: Vec<_> = self.certain.difference(shown).collect();
        let known = &self.certain | &self.perhaps;
        let strange: Vec<_> = shown.difference(&known).collect();
        (!missing.is_empty() || !strange.is_empty())
            .then(|| format!("missing {missing:?}, and not to be there {strange:?}"))
    }
}

/// What became of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Written {
    Acknowledged,
    /// Acknowledged, when it was sent once more: it may be stored twice.
    Repeated,
    Perhaps,
}

/// What clients were told in all.
#[derive(Default, Debug)]
pub struct Record {
    items: BTreeMap<String, Contents>,
    /// How many requests were served.
    pub served: usize,
    /// How many of them by another node, after the first one had failed.
    pub cured: usize,
    /// Operations that were not sent again, because they may have been stored.
    pub unclear: Vec<String>,
    /// What no client should ever have met.
    pub wrong: Vec<String>,
}

impl Record {
    fn contents(&mut self, item: &str, shape: Shape) -> &mut Contents {
        let items = self.items.entry(item.to_owned());
        items.or_insert_with(|| Contents::new(shape))
    }

    /// A value was added to an item that keeps what it has.
    pub fn added(&mut self, item: &str, shape: Shape, value: String, written: Written) {
        let contents = self.contents(item, shape);
        match written {
            Written::Perhaps => contents.perhaps.insert(value),
            Written::Acknowledged | Written::Repeated => contents.certain.insert(value),
        };
    }

    /// What an item held has given way to this value, or to nothing.
    pub fn replaced(&mut self, item: &str, value: Option<String>, written: Written) {
        let contents = self.contents(item, Shape::Siblings);
        if written == Written::Perhaps {
            contents.perhaps.append(&mut contents.certain);
            contents.perhaps.extend(value);
            return;
        }
        contents.certain.clear();
        if written == Written::Repeated {
            // The first attempt may come to light when the second is long replaced.
            contents.perhaps.extend(value.clone());
        }
        contents.certain.extend(value);
    }

    /// A read has shown an item. Where others write too, only what is missing tells.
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

    /// Takes in what another client was told.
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

    /// The paths of all items.
    pub fn items(&self) -> impl Iterator<Item = &str> {
        self.items.keys().map(String::as_str)
    }

    /// Every node shows every item as it has to be, and as the others show it.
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
