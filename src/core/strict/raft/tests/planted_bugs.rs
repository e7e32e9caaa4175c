//! Deliberately injected Raft bugs that the randomized tests must detect. The model checker covers
//! the remaining injected bugs.

use kinfold_causality::planted_bugs::assert_found;

use super::randomized::{Fault, FaultPlan, run_simulation};
use crate::planted_bugs::PlantedBug;

/// The maximum number of simulation runs per injected bug. Each bug is usually detected within the
/// first 200 runs.
const MAX_SEEDS: u64 = 3000;

/// Asserts that, for at least one seed, the simulation fails with `expected_message` when the bug
/// is enabled and passes when the bug is disabled.
fn assert_detected(bug: PlantedBug, faults: &[Fault], expected_message: &str) {
    let plan = FaultPlan { node_count: 4, voter_count: 3, faults: faults.to_vec() };
    assert_found(bug, expected_message, 0..MAX_SEEDS, |seed| run_simulation(seed, &plan, false));
}

#[test]
#[ignore = "planted bug"]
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
            "was committed",
        ),
    ];
    for (bug, faults, expected_message) in cases {
        assert_detected(bug, faults, expected_message);
    }
}
