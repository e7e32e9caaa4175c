//! Planted Raft bugs that the randomized tests must detect. The model checker covers the others.

use kinfold_causality::planted_bugs::{PlantedBug, is_planted};

use super::randomized::{Fault, FaultPlan, run};
use crate::tests::assert_bug_detected;

/// The maximum number of runs per bug. Each bug is usually detected within the first 200.
const MAX_SEEDS: u64 = 3000;

/// Asserts that some seed detects the planted bug with the expected message, and passes without the
/// bug.
fn assert_detected(bug: PlantedBug, faults: &[Fault], reason: &str) {
    let plan = FaultPlan { nodes: 4, voters: 3, faults: faults.to_vec() };
    assert_bug_detected(bug, 0..MAX_SEEDS, |seed| {
        // In the control run without the bug, any violation counts as a failure.
        run(seed, &plan, false).filter(|text| text.contains(reason) || !is_planted(bug))
    });
}

#[test]
#[ignore = "full tier"]
fn each_planted_bug_is_detected() {
    use Fault::{Crash, DiskLoss, MembershipChange, NetworkPartition, SlowDisk};

    let cases = [
        (PlantedBug::VoteBeforeSync, &[Crash, SlowDisk][..], "lead in term"),
        (PlantedBug::EntryBeforeSync, &[Crash, SlowDisk], "was committed"),
        (PlantedBug::ReadIndexSkipped, &[NetworkPartition, Crash], "was answered"),
        (PlantedBug::LeaderServesEarly, &[Crash, SlowDisk], "was answered"),
        (PlantedBug::WipedMemberCounts, &[DiskLoss, Crash, NetworkPartition], "was committed"),
        (
            PlantedBug::JointQuorumIgnoresOldVoters,
            &[MembershipChange, NetworkPartition, Crash],
            "was committed",
        ),
        (PlantedBug::LogCompactedEarly, &[Crash, SlowDisk], "was compacted"),
        (PlantedBug::VoterBeforeSnapshot, &[MembershipChange, Crash], "lacks items"),
        (
            PlantedBug::RemovedMemberLosesLogPosition,
            &[MembershipChange, NetworkPartition, Crash],
            "",
        ),
    ];
    for (bug, faults, reason) in cases {
        assert_detected(bug, faults, reason);
    }
}
