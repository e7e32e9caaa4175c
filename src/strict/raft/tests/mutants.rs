//! Broken variants of the machine that random runs must find. The model finds the others.

use super::runs::{Plan, Trouble, run};
use crate::sabotage::{Variant, broken};
use crate::tests::assert_found;

/// The runs that are tried at most. Each variant is found within the first hundred or two.
const SEEDS: u64 = 3000;

/// Asserts that such runs find a variant, for the right reason, with a seed that passes without it.
fn is_found(variant: Variant, troubles: &[Trouble], reason: &str) {
    let plan = Plan { nodes: 4, voters: 3, troubles: troubles.to_vec() };
    assert_found(variant, 0..SEEDS, |seed| {
        // Without the variant, a failure for any reason counts.
        run(seed, &plan, false).filter(|text| text.contains(reason) || !broken(variant))
    });
}

#[test]
#[ignore = "full tier"]
fn each_broken_variant_is_found() {
    use Trouble::{Change, Crash, SlowDisk, Split, Wipe};

    let found = [
        (Variant::VoteBeforeSync, &[Crash, SlowDisk][..], "lead in term"),
        (Variant::EntryBeforeSync, &[Crash, SlowDisk], "was committed"),
        (Variant::ReadUnconfirmed, &[Split, Crash], "was answered"),
        (Variant::LeaderServesEarly, &[Crash, SlowDisk], "was answered"),
        (Variant::WipedMemberCounts, &[Wipe, Crash, Split], "was committed"),
        (Variant::NewVotersAlone, &[Change, Split, Crash], "was committed"),
        (Variant::LogTrimmedEarly, &[Crash, SlowDisk], "is trimmed"),
        (Variant::UnfilledVotes, &[Change, Crash], "lacks items"),
        (Variant::LeaverForgets, &[Change, Split, Crash], ""),
    ];
    for (variant, troubles, reason) in found {
        is_found(variant, troubles, reason);
    }
}
