//! Property tests of membership with random network faults, crashes and merge orders.

use kinfold_causality::random::Rng;
use proptest::prelude::*;

use super::network::{self, NetworkFaults, TestCluster};
use super::*;

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    /// Despite network faults, crashes and restarts, the nodes converge on one cluster and one
    /// layout.
    #[test]
    fn cluster_converges_despite_network_faults_and_crashes(
        seed in any::<u64>(),
        loss_percent in 0u64..35,
        duplicate_percent in 0u64..30,
        max_delay_ms in 2u64..200,
        starts in prop::collection::vec(0u64..2_000, 4),
        crashes in prop::collection::vec((0usize..4, 500u64..6_000, 0u64..1_500), 0..5),
    ) {
        let names = ["a", "b", "c", "d"];
        let mut network = TestCluster::new(seed, NetworkFaults { loss_percent, duplicate_percent, max_delay_ms });
        network.add_nodes(&names, &THREE_NODES);
        let mut events: Vec<(u64, usize, bool)> =
            starts.iter().enumerate().map(|(index, &at_ms)| (at_ms, index, true)).collect();
        for &(index, at_ms, downtime_ms) in &crashes {
            events.push((at_ms, index, false));
            events.push((at_ms + downtime_ms, index, true));
        }
        events.sort_unstable();
        for (at_ms, index, start) in events {
            network.run_until(at_ms);
            match (start, network.is_running(names[index])) {
                (true, false) => network.start(names[index]),
                (false, true) => network.stop(names[index]),
                _ => {}
            }
        }
        for name in names {
            if !network.is_running(name) {
                network.start(name);
            }
        }
        network.clear_faults();
        let now_ms = network.now_ms();
        let converged = network.run_until_converged(&names, now_ms + 30_000);
        prop_assert!(converged.is_some(), "{}", network.describe());
        prop_assert!(network.reported_faults().is_empty(), "{:?}", network.reported_faults());
        prop_assert_eq!(network.node("a").layout().map(|layout| layout.nodes().len()), Some(4));
    }

    /// Merging two gossip entries for one member keeps the greater entry, so the arrival order does
    /// not matter.
    #[test]
    fn entries_merge_in_any_order(
        entries in prop::collection::vec((1u64..3, 1u64..4, 0u8..4, 0u64..4), 1..8),
        seed in any::<u64>(),
    ) {
        let merged = |entries: &[(u64, u64, u8, u64)]| {
            let mut membership = network::standalone_membership("a");
            for &(join_incarnation, incarnation, status, heartbeat) in entries {
                let status = [MemberStatus::Joining, MemberStatus::Up, MemberStatus::Leaving, MemberStatus::Removed]
                    [usize::from(status)];
                let b = network::standalone_membership("b");
                let member =
                    Member { join_incarnation, incarnation, status, heartbeat, ..b.local_member().clone() };
                membership.merge_member(member, 0);
            }
            membership.member(NodeId::from_name("b")).cloned()
        };
        let mut shuffled = entries.clone();
        let mut rng = Rng(seed);
        for index in (1..shuffled.len()).rev() {
            shuffled.swap(index, rng.below(index as u64 + 1) as usize);
        }
        prop_assert_eq!(merged(&entries), merged(&shuffled));
    }
}
