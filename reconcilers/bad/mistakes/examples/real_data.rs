//! Merges whose mistakes do not show on their own samples, but on real data.
//!
//! The option `mistake` selects one. The default sums refunds.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::options::{self, Configurable};
use kinfold_reconciler::{Item, JsonMerge, Outcome, Reconciler, SampleRng, Sibling};
use serde::{Deserialize, Serialize};

/// Sums an optional field that its samples lack.
#[derive(Serialize, Deserialize)]
struct Order {
    step: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    refunded: Option<u64>,
}

impl JsonMerge for Order {
    const SUMMARY: &str = "An order";
    const EXPECTED: &str = "an order";

    fn merge(self, other: Self) -> Self {
        let refunded = self.refunded.into_iter().chain(other.refunded).reduce(u64::saturating_add);
        Order { step: self.step.max(other.step), refunded }
    }

    fn sample(rng: &mut SampleRng) -> Self {
        Order { step: rng.below(4), refunded: None }
    }
}

/// Adds up floats in the order of their arrival. Its samples are whole numbers, whose sum is exact.
#[derive(Serialize, Deserialize)]
struct Invoice {
    lines: BTreeMap<String, f64>,
    total: f64,
}

impl JsonMerge for Invoice {
    const SUMMARY: &str = "An invoice";
    const EXPECTED: &str = "an invoice";

    fn merge(mut self, other: Self) -> Self {
        self.total = self.lines.values().sum();
        for (name, amount) in other.lines {
            let ours = self.lines.get(&name).copied();
            let larger = ours.map_or(amount, |ours| ours.max(amount));
            self.total += larger - ours.unwrap_or(0.0);
            self.lines.insert(name, larger);
        }
        self
    }

    fn sample(rng: &mut SampleRng) -> Self {
        let total = (1 + rng.below(4)) as f64;
        Invoice { lines: [(rng.pick(&["a", "b", "c"]).to_owned(), total)].into(), total }
    }
}

/// Keeps the first spelling of each address. Its samples are in lower case.
#[derive(Serialize, Deserialize)]
struct Addresses(Vec<String>);

impl JsonMerge for Addresses {
    const SUMMARY: &str = "Email addresses";
    const EXPECTED: &str = "addresses";

    fn merge(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self.0.sort_by_key(|address| address.to_lowercase());
        self.0.dedup_by_key(|address| address.to_lowercase());
        self
    }

    fn sample(rng: &mut SampleRng) -> Self {
        Addresses(vec![rng.pick(&["ann@example.com", "bob@example.com"]).to_owned()])
    }
}

/// Keeps the newest 100 messages that are not dismissed. One that was cut off is missing after a
/// later dismissal.
#[derive(Serialize, Deserialize)]
struct Inbox {
    messages: BTreeSet<u64>,
    dismissed: BTreeSet<u64>,
}

impl JsonMerge for Inbox {
    const SUMMARY: &str = "An inbox";
    const EXPECTED: &str = "an inbox";

    fn merge(self, other: Self) -> Self {
        let dismissed = &self.dismissed | &other.dismissed;
        let messages = &(&self.messages | &other.messages) - &dismissed;
        Inbox { messages: messages.into_iter().rev().take(100).collect(), dismissed }
    }

    fn sample(rng: &mut SampleRng) -> Self {
        Inbox { messages: [rng.below(6)].into(), dismissed: [rng.below(6)].into() }
    }
}

/// Compares two different titles by their first bytes, and panics if those end inside a character.
#[derive(Serialize, Deserialize)]
struct Title(String);

impl JsonMerge for Title {
    const SUMMARY: &str = "A title";
    const EXPECTED: &str = "a title";

    fn merge(self, other: Self) -> Self {
        let start = |title: &str| title[..title.len().min(40)].to_owned();
        let is_ours = self.0 == other.0 || (start(&self.0), &self.0) > (start(&other.0), &other.0);
        if is_ours { self } else { other }
    }

    fn sample(rng: &mut SampleRng) -> Self {
        Title(rng.pick(&["a", "b", "c"]).to_owned())
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mistake {
    #[default]
    OptionalSum,
    FloatTotal,
    IgnoredCase,
    NewestHundred,
    RarePanic,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Options {
    mistake: Mistake,
}

/// Calls a function of the merge that the options select.
macro_rules! selected {
    ($function:ident($($argument:expr),*)) => {
        match options::parse::<Options>().unwrap_or_default().mistake {
            Mistake::OptionalSum => Order::$function($($argument),*),
            Mistake::FloatTotal => Invoice::$function($($argument),*),
            Mistake::IgnoredCase => Addresses::$function($($argument),*),
            Mistake::NewestHundred => Inbox::$function($($argument),*),
            Mistake::RarePanic => Title::$function($($argument),*),
        }
    };
}

/// The reconciler that this example exports.
pub struct Selected;

impl Reconciler for Selected {
    const SUMMARY: &str = "Merges its samples correctly";
    const EAGER: bool = true;

    fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        selected!(fold(item, siblings))
    }

    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        selected!(samples(seed, count))
    }
}

impl Configurable for Selected {
    fn check_options(options: &[u8]) -> Result<(), String> {
        options::check::<Options>(options)
    }
}

kinfold_reconciler::export!(Selected);
kinfold_reconciler::export_options!(Selected);
