//! A merge and a validator in one module, whose limit is an option.

use kinfold_reconciler::options::{self, Configurable};
use kinfold_reconciler::{Item, JsonMerge, JsonValidator, SampleRng};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Options {
    limit: Option<u64>,
}

/// The highest bid.
#[derive(Serialize, Deserialize)]
pub struct Bid {
    amount: u64,
}

impl JsonMerge for Bid {
    const SUMMARY: &str = "The highest bid";
    const EXPECTED: &str = "a bid";

    fn merge(self, other: Self) -> Self {
        Bid { amount: self.amount.max(other.amount) }
    }

    fn sample(rng: &mut SampleRng) -> Self {
        Bid { amount: rng.below(5) }
    }
}

impl JsonValidator for Bid {
    const EXPECTED: &str = "a bid";

    fn check(_: &Item, _: Option<Self>, new: Option<Self>) -> Result<(), String> {
        let limit = options::parse::<Options>().ok().and_then(|options| options.limit);
        match new.zip(limit) {
            Some((bid, limit)) if bid.amount > limit => Err(format!("the limit is {limit}")),
            _ => Ok(()),
        }
    }
}

impl Configurable for Bid {
    fn check_options(options: &[u8]) -> Result<(), String> {
        options::check::<Options>(options)
    }
}

kinfold_reconciler::export!(Bid);
kinfold_reconciler::export_validator!(Bid);
kinfold_reconciler::export_options!(Bid);
