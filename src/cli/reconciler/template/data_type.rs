//! NAME: a vote counter. Replace it with your own CRDT.
//!
//! Clients send operations, here `{"vote":"fig"}`, and read a view, here `{"fig":2}`. Replicas
//! store and exchange a *state*. Concurrent votes at two nodes produce two states, which kinfold
//! merges by calling `join`.
//!
//! Replicas may join states in any order and grouping, and more than once, yet must converge to
//! identical bytes. Your type must therefore satisfy these laws:
//!
//! - commutative and idempotent: `a.join(b) == b.join(a)` and `a.join(a) == a`;
//! - associative: `a.join(b).join(c) == a.join(b.join(c))`;
//! - inflationary: joining a state with the result of an operation on it gives that result.
//!
//! A single count per choice would not work: joining 1 and 1 cannot distinguish one shared vote
//! from two separate ones. Instead, each actor counts its own votes, and `join` takes the maximum
//! per actor (a G-Counter).
//!
//! `cargo test` searches for operations and states that violate these laws.

#![forbid(unsafe_code)]

use std::collections::BTreeMap;

use kinfold_reconciler::{Event, JsonDataType, SampleRng};
// `kinfold reconciler dry-run` shows the debug output that a module prints with this macro.
#[allow(unused_imports)]
use kinfold_reconciler::println;
use serde::{Deserialize, Serialize};

/// Vote counts by choice and by actor. An actor identifies the node that applied the operation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tally(BTreeMap<String, BTreeMap<String, u64>>);

/// The operation that clients send: one vote for a choice.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Vote {
    vote: String,
}

impl JsonDataType for Tally {
    type Operation = Vote;
    type View = BTreeMap<String, u64>;

    const SUMMARY: &str = "A vote counter that counts each vote once";
    /// Prefix of the error message that a client gets for an invalid operation.
    const EXPECTED: &str = r#"an operation is {"vote":"fig"}"#;

    /// Joins two vote tallies by taking each actor's maximum count. An actor's larger count
    /// includes all votes of its smaller count.
    fn join(mut self, other: Self) -> Self {
        for (choice, counts) in other.0 {
            let ours = self.0.entry(choice).or_default();
            for (actor, count) in counts {
                let larger = ours.entry(actor).or_default();
                *larger = count.max(*larger);
            }
        }
        self
    }

    /// Increments the applying actor's own count. Returning an error rejects the operation and
    /// sends the message to the client.
    fn apply(&mut self, operation: Vote, event: &Event) -> Result<(), String> {
        if operation.vote.is_empty() {
            return Err("a vote needs a choice".to_owned());
        }
        let counts = self.0.entry(operation.vote).or_default();
        *counts.entry(event.dot.actor_hex()).or_default() += 1;
        Ok(())
    }

    fn view(&self) -> BTreeMap<String, u64> {
        let total = |counts: &BTreeMap<String, u64>| counts.values().sum();
        let choices = self.0.iter();
        choices
            .map(|(choice, counts)| (choice.clone(), total(counts)))
            .collect()
    }

    /// Generates a random operation for the CRDT property tests. Uses few choices, so that
    /// operations conflict often.
    fn sample(rng: &mut SampleRng) -> Vote {
        Vote {
            vote: rng.pick(&["fig", "nut", "pear"]).to_owned(),
        }
    }
}

kinfold_reconciler::export_data_type!(Tally);

#[cfg(test)]
mod tests {
    use kinfold_reconciler::testing::{self, Replica};

    use super::*;

    #[test]
    fn concurrent_votes_are_counted_once() {
        let (mut left, mut right) = (Replica::<Tally>::new(1), Replica::<Tally>::new(2));
        left.apply(r#"{"vote":"fig"}"#).unwrap();
        right.apply(r#"{"vote":"fig"}"#).unwrap();
        right.apply(r#"{"vote":"nut"}"#).unwrap();
        left.receive(&right);
        left.receive(&right);
        assert_eq!(left.view(), r#"{"fig":2,"nut":1}"#);
    }

    /// Checks the CRDT laws on random operations, and fails with a counterexample if one is
    /// violated.
    #[test]
    fn data_type_passes_law_check() {
        testing::check_data_type::<Tally>();
    }
}
