//! Planted Raft bugs that the randomized tests must detect. The model checker covers the others.

use super::runs::{Plan, Trouble, run};
use crate::sabotage::{Variant, broken};
use crate::tests::assert_found;

/// The maximum number of runs per bug. Each bug is usually detected within the first 200.
const SEEDS: u64 = 3000;

/// Asserts that some seed detects the planted bug with the expected message, and passes without the
/// bug.
fn is_found(variant: Variant, troubles: &[Trouble], reason: &str) {
    let plan = Plan { nodes: 4, voters: 3, troubles: troubles.to_vec() };
    assert_found(variant, 0..SEEDS, |seed| {
        // In the control run without the bug, any violation counts as a failure.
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
