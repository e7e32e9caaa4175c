//! Microbenchmarks for causality tracking: merging and hashing sibling sets, and encoding context
//! tokens.

use kinfold_api::context_token;
use kinfold_causality::context::Context;
use kinfold_causality::siblings::SiblingSet;

use super::{SMALL_VALUE_BYTES, Scenario, concurrent_siblings, dot, key, version};

/// Sizes of the sibling sets to merge.
const SIBLING_COUNTS: [u64; 3] = [1, 4, 16];

/// Returns all causality scenarios.
pub fn scenarios() -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for siblings in SIBLING_COUNTS {
        let local = concurrent_siblings(0..siblings, SMALL_VALUE_BYTES);
        // A remote state with one write that supersedes all local siblings.
        let mut superseding_set = local.clone();
        superseding_set.put(local.context(), dot(7, 1), version(SMALL_VALUE_BYTES));
        // A remote state with the same number of siblings, all concurrent with the local ones.
        let concurrent_set = concurrent_siblings(siblings..2 * siblings, SMALL_VALUE_BYTES);
        for (label, remote) in
            [("equal", local.clone()), ("newer", superseding_set), ("concurrent", concurrent_set)]
        {
            let name = format!("sync/{siblings} siblings, {label}");
            scenarios.push(sync_scenario(name, local.clone(), remote));
        }
    }
    for siblings in [1, 16] {
        let set = concurrent_siblings(0..siblings, SMALL_VALUE_BYTES);
        let name = format!("state hash/{siblings} siblings");
        scenarios.push(Scenario::new(name, || (), move |()| set.hash()));
    }
    for actors in [3, 20] {
        let mut context = Context::new();
        for actor in 0..actors {
            for counter in 1..=4 {
                context.add(dot(actor, counter), 1_700_000_000_000_000 + counter);
            }
        }
        let key = key(1);
        let text = context_token::encode_for_read(&key, &context);
        scenarios.push(Scenario::new(format!("token/encode, {actors} actors"), || (), {
            let (key, context) = (key.clone(), context.clone());
            move |()| context_token::encode_for_read(&key, &context)
        }));
        scenarios.push(Scenario::new(
            format!("token/decode, {actors} actors"),
            || (),
            move |()| context_token::decode(&key, &text).expect("our own token"),
        ));
    }
    scenarios
}

fn sync_scenario(name: String, local: SiblingSet, remote: SiblingSet) -> Scenario {
    Scenario::new(
        name,
        move || local.clone(),
        move |mut set| {
            set.sync(&remote);
            set
        },
    )
}
