//! Tests layout changes under network faults, disk faults and operator actions. Checks which
//! layouts route reads and writes, and which nodes may rejoin.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

use super::network::{NetworkFaults, TestCluster};
use super::*;

/// Interval between invariant checks, shorter than a node's tick.
const CHECK_INTERVAL_MS: u64 = 5;

/// Checks the layout invariants on all running nodes.
#[derive(Default)]
struct InvariantChecker {
    /// The `(node name, layout version, layout digest)` of every data transfer that a node has
    /// reported as complete.
    synced_layouts: BTreeSet<(String, u64, u128)>,
    /// The layout version that each node last used to route reads, keyed by node name and the
    /// incarnation in which the node joined.
    read_versions: BTreeMap<(String, u64), u64>,
}

/// Returns the version and digest of each layout that `node` uses to route writes, oldest first.
fn write_layout_ids(node: &Membership) -> impl Iterator<Item = (u64, u128)> + '_ {
    node.layout_history.iter().map(|entry| entry.id)
}

/// Returns whether the node considers itself `Up` or `Leaving`, and no running node has marked it
/// as removed.
fn is_serving(network: &TestCluster, name: &str) -> bool {
    let node = network.node(name);
    let me = node.local_member();
    let is_removed = |other: &String| {
        let entry = network.node(other).member(me.node);
        entry.is_some_and(|entry| {
            entry.status == MemberStatus::Removed && entry.join_incarnation >= me.join_incarnation
        })
    };
    node.can_participate()
        && matches!(me.status, MemberStatus::Up | MemberStatus::Leaving)
        && !network.running_nodes().iter().any(is_removed)
}

impl InvariantChecker {
    fn check_invariants(&mut self, network: &TestCluster) {
        let running_nodes = network.running_nodes();
        for name in &running_nodes {
            let (node, name) = (network.node(name), name.clone());
            for (version, digest) in write_layout_ids(node) {
                if node.local_member().has_synced((version, digest)) {
                    self.synced_layouts.insert((name.clone(), version, digest));
                }
            }
        }
        let serving_nodes: Vec<&String> =
            running_nodes.iter().filter(|name| is_serving(network, name)).collect();
        // Check only ready nodes: a restarted or paused node sends no requests until it has caught
        // up.
        let is_ready = |name: &&&String| network.node(name).is_ready(network.now_ms()).is_ok();
        for reader in serving_nodes.iter().filter(is_ready) {
            let node = network.node(reader);
            let version = node.read_layout().expect("a read layout").version();
            let mut retained_layouts = write_layout_ids(node);
            let read_layout = retained_layouts
                .find(|layout_id| layout_id.0 == version)
                .expect("the read layout is retained");
            let node_key = ((*reader).clone(), node.local_member().join_incarnation);
            let previous_version = self.read_versions.insert(node_key, read_layout.0).unwrap_or(0);
            assert!(
                read_layout.0 >= previous_version,
                "{reader} regressed to an older read layout\n{}",
                network.describe()
            );
            for other_node in &serving_nodes {
                let synced_layout_key = ((*other_node).clone(), read_layout.0, read_layout.1);
                // A node that is not in the layout has nothing to sync.
                let layout_nodes = node.read_layout().expect("a read layout").nodes();
                assert!(
                    self.synced_layouts.contains(&synced_layout_key)
                        || !layout_nodes.contains(&NodeId::from_name(other_node)),
                    "{reader} reads from {read_layout:?}, to which {other_node} was never synced\n{}",
                    network.describe()
                );
                assert!(
                    !is_ready(&other_node)
                        || write_layout_ids(network.node(other_node))
                            .any(|write_layout| write_layout == read_layout),
                    "{reader} reads from {read_layout:?}, to which {other_node} does not write\n{}",
                    network.describe()
                );
            }
        }
        for name in &running_nodes {
            assert!(network.node(name).write_layouts().count() <= MAX_LAYOUTS);
        }
    }

    fn run(&mut self, network: &mut TestCluster, duration_ms: u64) {
        let until_ms = network.now_ms() + duration_ms;
        while network.now_ms() < until_ms {
            let now_ms = network.now_ms();
            network.run_until(until_ms.min(now_ms + CHECK_INTERVAL_MS));
            self.check_invariants(network);
        }
    }

    /// Runs until the nodes have converged and finished all layout changes.
    fn run_until_converged(&mut self, network: &mut TestCluster, names: &[&str], within_ms: u64) {
        let until_ms = network.now_ms() + within_ms;
        while !is_layout_change_complete(network, names) {
            assert!(network.now_ms() < until_ms, "{}", network.describe());
            self.run(network, 10);
        }
    }
}

/// Returns whether the nodes have converged and finished all layout changes.
fn is_layout_change_complete(network: &TestCluster, names: &[&str]) -> bool {
    network.has_converged(names)
        && names.iter().all(|name| {
            let node = network.node(name);
            let layout = node.layout().expect("a layout");
            layout.nodes().len() == names.len()
                && node.write_layouts().count() == 1
                && node.local_member().layout_read == layout.version()
        })
}

fn three_node_cluster(seed: u64) -> (TestCluster, InvariantChecker) {
    let mut network = TestCluster::new(seed, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    THREE_NODES.iter().for_each(|name| network.start(name));
    let mut checker = InvariantChecker::default();
    checker.run_until_converged(&mut network, &THREE_NODES, 3_000);
    (network, checker)
}

/// Runs until node `a` marks `name` as down.
fn run_until_marked_down(network: &mut TestCluster, name: &str) {
    let until_ms = network.now_ms() + 20_000;
    while network.node("a").is_up(NodeId::from_name(name)) {
        assert!(network.now_ms() < until_ms);
        network.run_for(10);
    }
}

#[test]
fn joining_node_gets_writes_immediately_and_reads_after_sync() {
    let (mut network, mut checker) = three_node_cluster(1);
    let previous_version = network.node("a").layout().expect("in a cluster").version();
    network.set_transfer_duration(5_000);
    network.add_node("d", &THREE_NODES);
    network.start("d");
    checker.run(&mut network, 4_000);
    for name in ["a", "b", "c", "d"] {
        let node = network.node(name);
        let write_versions: Vec<u64> = node.write_layouts().map(Layout::version).collect();
        assert_eq!(write_versions, [previous_version + 1, previous_version], "{name}");
        assert_eq!(node.read_layout().map(Layout::version), Some(previous_version), "{name}");
    }
    let d = network.node("d");
    assert_eq!(d.local_member().status, MemberStatus::Joining);
    assert_eq!(d.is_ready(network.now_ms()), Err(NotReadyReason::Joining));
    checker.run_until_converged(&mut network, &["a", "b", "c", "d"], 6_000);
    assert_eq!(network.node("d").is_ready(network.now_ms()), Ok(()));
    assert_eq!(network.node("a").layout().expect("in a cluster").version(), previous_version + 1);
}

#[test]
fn layout_change_resumes_after_restarts() {
    let (mut network, mut checker) = three_node_cluster(2);
    network.set_transfer_duration(1_000);
    network.add_node("d", &THREE_NODES);
    network.start("d");
    for step in 0..40 {
        checker.run(&mut network, 100);
        let name = ["a", "b", "c", "d"][step % 4];
        network.stop(name);
        checker.run(&mut network, 20);
        network.start(name);
    }
    checker.run_until_converged(&mut network, &["a", "b", "c", "d"], 10_000);
}

#[test]
fn leaving_node_serves_until_drained() {
    let (mut network, mut checker) = three_node_cluster(3);
    network.add_node("d", &THREE_NODES);
    network.start("d");
    checker.run_until_converged(&mut network, &["a", "b", "c", "d"], 6_000);
    network.set_transfer_duration(2_000);
    network.set_has_data_to_hand_off("c", true);
    assert_eq!(network.leave("c"), Ok(()));
    assert_eq!(network.leave("c"), Ok(()), "leaving is idempotent");
    checker.run(&mut network, 3_000);
    assert!(
        network
            .node("a")
            .read_layout()
            .expect("a layout")
            .nodes()
            .contains(&NodeId::from_name("c"))
    );
    checker.run(&mut network, 7_000);
    let c = network.node("c");
    assert_eq!(c.local_member().status, MemberStatus::Leaving);
    assert_eq!(c.is_ready(network.now_ms()), Ok(()), "not drained yet");
    assert!(!c.read_layout().expect("a layout").nodes().contains(&NodeId::from_name("c")));
    network.partition_network(&["c"]);
    network.set_has_data_to_hand_off("c", false);
    checker.run(&mut network, 3_000);
    let readiness = network.node("c").is_ready(network.now_ms());
    assert_eq!(
        readiness,
        Err(NotReadyReason::AnnouncingDeparture),
        "the departure is unacknowledged"
    );
    network.heal();
    checker.run_until_converged(&mut network, &["a", "b", "d"], 3_000);
    checker.run(&mut network, 1_000);
    assert_eq!(network.node("c").is_ready(network.now_ms()), Err(NotReadyReason::Left));
    assert_eq!(
        network.node("a").member(NodeId::from_name("c")).map(|c| c.status),
        Some(MemberStatus::Removed)
    );
    assert!(network.reported_faults().is_empty(), "{:?}", network.reported_faults());
    assert_rejoins_only_after_wipe(&mut network, "c", &["a", "b", "d"]);
}

/// Asserts that a removed node is always rejected with its old disk, and rejoins as a new node
/// after a wipe.
fn assert_rejoins_only_after_wipe(network: &mut TestCluster, name: &str, remaining_nodes: &[&str]) {
    if network.is_running(name) {
        network.stop(name);
    }
    let layout_version_of =
        |network: &TestCluster| network.node("a").layout().expect("a layout").version();
    let previous_version = layout_version_of(network);
    for _ in 0..3 {
        network.start(name);
        network.run_for(5_000);
        let readiness = network.node(name).is_ready(network.now_ms());
        assert_eq!(readiness, Err(NotReadyReason::Fault(MembershipFault::Removed)));
        assert!(!network.node(name).can_participate());
        for other in remaining_nodes {
            let entry = network.node(other).member(NodeId::from_name(name)).expect("remembered");
            assert_eq!(entry.status, MemberStatus::Removed);
        }
        assert_eq!(layout_version_of(network), previous_version);
        network.stop(name);
    }
    network.wipe_disk(name);
    network.start(name);
    let all_nodes: Vec<&str> = remaining_nodes.iter().copied().chain([name]).collect();
    let now_ms = network.now_ms();
    network.run_until_converged(&all_nodes, now_ms + 10_000).expect("the wiped node rejoins");
}

#[test]
fn removed_node_cannot_rejoin_with_old_disk() {
    let (mut network, mut checker) = three_node_cluster(4);
    network.stop("c");
    run_until_marked_down(&mut network, "c");
    assert_eq!(network.remove("a", "c"), Ok(()));
    assert_eq!(network.remove("a", "c"), Ok(()), "removal is idempotent");
    checker.run_until_converged(&mut network, &["a", "b"], 10_000);
    assert_eq!(network.node("b").layout().expect("a layout").nodes().len(), 2);
    assert!(!network.node("a").is_up(NodeId::from_name("c")));
    assert_rejoins_only_after_wipe(&mut network, "c", &["a", "b"]);
}

#[test]
fn removal_during_network_partition_survives_restarts() {
    let (mut network, mut checker) = three_node_cluster(5);
    network.partition_network(&["c"]);
    run_until_marked_down(&mut network, "c");
    assert_eq!(network.remove("a", "c"), Ok(()));
    for _ in 0..3 {
        network.stop("c");
        network.start("c");
        network.run_for(5_000);
    }
    let c = network.node("c");
    assert_eq!(
        (c.local_member().status, c.can_participate()),
        (MemberStatus::Up, true),
        "c is unaware of its removal"
    );
    network.heal();
    network.run_for(5_000);
    assert!(!network.node("c").can_participate());
    checker.run_until_converged(&mut network, &["a", "b"], 10_000);
    assert_rejoins_only_after_wipe(&mut network, "c", &["a", "b"]);
}

#[test]
fn invalid_leave_and_remove_requests_are_rejected() {
    let (mut network, mut checker) = three_node_cluster(6);
    let name = "c".into();
    assert_eq!(network.remove("a", "c"), Err(RemoveError::NodeIsUp { name }));
    assert_eq!(network.remove("a", "unknown"), Err(RemoveError::UnknownNode));
    let self_removal = network.remove("a", "a");
    assert!(matches!(self_removal, Err(RemoveError::NodeIsUp { .. })), "{self_removal:?}");
    for name in ["c", "b"] {
        assert_eq!(network.leave(name), Ok(()));
        checker.run(&mut network, 10_000);
        assert_eq!(network.node(name).is_ready(network.now_ms()), Err(NotReadyReason::Left));
    }
    assert_eq!(network.leave("a"), Err(LeaveError::LastMember));
    assert_eq!(network.node("a").is_ready(network.now_ms()), Ok(()));
    network.add_node("lone", &["nowhere:1"]);
    network.start("lone");
    assert_eq!(network.leave("lone"), Err(LeaveError::NoCluster));
}

#[test]
fn wiped_or_restored_node_serves_no_reads_until_rebuilt() {
    let (mut network, mut checker) = three_node_cluster(7);
    let old_disk = network.disk("b");
    checker.run(&mut network, 100);
    for is_wiped in [true, false] {
        // Two restarts raise the node's incarnation above the one on its old disk.
        for _ in 0..2 {
            network.stop("b");
            network.start("b");
            network.run_until(network.now_ms() + 2_000);
        }
        network.set_transfer_duration(4_000);
        network.stop("b");
        if is_wiped {
            network.wipe_disk("b")
        } else {
            network.restore_disk("b", old_disk.clone())
        }
        network.start("b");
        network.run_until(network.now_ms() + 3_000);
        assert!(!network.node("b").is_synced_for_reads(), "wiped: {is_wiped}");
        assert_eq!(network.node("b").local_member().layout_synced, 0);
        network.run_until(network.now_ms() + 4_000);
        assert!(network.node("b").is_synced_for_reads(), "wiped: {is_wiped}");
        network.set_transfer_duration(0);
        let now_ms = network.now_ms();
        network.run_until_converged(&THREE_NODES, now_ms + 3_000).expect("it is back");
    }
}

#[test]
fn dead_member_blocks_layout_changes_at_limit_until_removed() {
    let (mut network, mut checker) = three_node_cluster(8);
    network.stop("c");
    run_until_marked_down(&mut network, "c");
    let previous_version = network.node("a").layout().expect("a layout").version();
    let mut names = vec!["a".to_owned(), "b".to_owned()];
    for number in 0..MAX_LAYOUTS + 2 {
        let name = format!("new-{number}");
        network.add_node(&name, &THREE_NODES);
        network.start(&name);
        names.push(name);
        checker.run(&mut network, 3_500);
    }
    let a = network.node("a");
    assert_eq!(a.write_layouts().count(), MAX_LAYOUTS);
    let newest_version = a.layout().expect("a layout").version();
    assert_eq!(
        newest_version,
        previous_version + MAX_LAYOUTS as u64 - 1,
        "proposals stop at the limit"
    );
    assert_eq!(a.read_layout().map(Layout::version), Some(previous_version), "c has not seen any");
    assert_eq!(network.remove("a", "c"), Ok(()));
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    checker.run_until_converged(&mut network, &names, 20_000);
}

#[test]
fn sync_of_losing_layout_is_retracted() {
    let candidate = |name: &str| PlacementCandidate {
        node: NodeId::from_name(name),
        weight_milli: 1_000,
        zone: "z".into(),
    };
    let initial_layout = Layout::bootstrap(32, 3, candidate("a"));
    let mut proposals =
        ["b", "c"].map(|name| initial_layout.next(&[candidate("a"), candidate(name)]));
    proposals.sort_by_key(Layout::digest);
    let [losing_layout, winning_layout] = proposals;
    let mut node = network::standalone_membership("a");
    node.add_layout(initial_layout);
    node.mark_newest_synced();
    node.advance_layouts();
    assert_eq!(node.local_member().layout_read, 0, "announced only once durable");
    node.on_persisted(node.revision(), 0);
    node.add_layout(losing_layout.clone());
    node.on_synced(2, losing_layout.digest());
    assert_eq!((node.local_member().layout_synced, node.local_member().layout_read), (2, 1));
    node.add_layout(winning_layout.clone());
    assert_eq!((node.local_member().layout_synced, node.local_member().layout_read), (1, 1));
    // A completed data transfer for the losing layout must not count for the winning layout, which
    // has the same version number.
    node.on_synced(2, losing_layout.digest());
    assert_eq!(node.local_member().layout_synced, 1);
    node.on_synced(2, winning_layout.digest());
    assert_eq!(node.local_member().layout_synced, 2);
}

#[test]
fn peer_synced_to_losing_layout_does_not_count_for_winner() {
    let candidate = |name: &str| PlacementCandidate {
        node: NodeId::from_name(name),
        weight_milli: 1_000,
        zone: "z".into(),
    };
    let initial_layout = Layout::bootstrap(32, 3, candidate("a"));
    let winning_layout = initial_layout.next(&[candidate("a"), candidate("b")]);
    let mut node = network::standalone_membership("a");
    node.add_layout(initial_layout);
    node.mark_newest_synced();
    node.add_layout(winning_layout.clone());
    node.on_synced(2, winning_layout.digest());
    let peer = network::standalone_membership("b");
    let peer_entry = |heartbeat, synced_fingerprint| Member {
        status: MemberStatus::Up,
        heartbeat,
        layout_seen: 2,
        layout_synced: 2,
        synced_fingerprint,
        layout_read: 1,
        ..peer.local_member().clone()
    };
    let fingerprint = layout_fingerprint(winning_layout.digest());
    node.merge_member(peer_entry(1, fingerprint ^ 1), 0);
    node.advance_layouts();
    assert_eq!(node.read_layout().map(Layout::version), Some(1));
    node.merge_member(peer_entry(2, fingerprint), 0);
    node.advance_layouts();
    assert_eq!(node.read_layout().map(Layout::version), Some(2));
}

/// An operator action or fault that the property test injects.
#[derive(Clone, Copy, Debug)]
enum ClusterEvent {
    Start,
    Stop,
    Leave,
    Remove,
    PartitionNetwork,
    HealNetwork,
    Pause,
}

fn any_event() -> impl Strategy<Value = ClusterEvent> {
    prop_oneof![
        4 => Just(ClusterEvent::Start),
        3 => Just(ClusterEvent::Stop),
        1 => Just(ClusterEvent::Leave),
        1 => Just(ClusterEvent::Remove),
        2 => Just(ClusterEvent::PartitionNetwork),
        2 => Just(ClusterEvent::HealNetwork),
        1 => Just(ClusterEvent::Pause),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 12,
        max_shrink_iters: 30,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    /// Under random faults, reads switch to a layout only after its serving members have received
    /// their data, and writes cover every layout still used for reads. The layout change completes
    /// once the faults stop.
    #[test]
    fn read_and_write_layouts_overlap_under_random_faults(
        seed: u64,
        loss_percent in 0u64..25,
        max_delay_ms in 2u64..150,
        transfer_ms in 0u64..4_000,
        events in prop::collection::vec((any_event(), 0usize..6, 100u64..3_000), 1..14),
    ) {
        let all_nodes = ["a", "b", "c", "d", "e", "f"];
        let (mut network, mut checker) = three_node_cluster(seed);
        network.add_nodes(&all_nodes[3..], &THREE_NODES);
        network.set_faults(NetworkFaults { loss_percent, duplicate_percent: 10, max_delay_ms });
        network.set_transfer_duration(transfer_ms);
        let mut departed = BTreeSet::new();
        for (event, index, duration_ms) in events {
            let name = all_nodes[index];
            match event {
                ClusterEvent::Start if !network.is_running(name) && !departed.contains(name) => network.start(name),
                ClusterEvent::Stop if network.is_running(name) && network.running_nodes().len() > 1 => network.stop(name),
                ClusterEvent::Pause if network.is_running(name) => network.pause(name, 1_500),
                ClusterEvent::PartitionNetwork => network.partition_network(&[name, all_nodes[(index + 1) % 6]]),
                ClusterEvent::HealNetwork => network.heal(),
                // At most three of the six nodes depart, so that the cluster survives.
                ClusterEvent::Leave if network.is_running(name) && departed.len() < 3
                    && network.leave(name).is_ok() => {
                        departed.insert(name);
                    }
                ClusterEvent::Remove if !network.is_running(name) && departed.len() < 3 => {
                    let via_node = network.running_nodes()[0].clone();
                    if network.remove(&via_node, name).is_ok() {
                        departed.insert(name);
                    }
                }
                _ => {}
            }
            checker.run(&mut network, duration_ms);
        }
        network.heal();
        network.clear_faults();
        for name in all_nodes {
            if !network.is_running(name) && !departed.contains(name) {
                network.start(name);
            }
        }
        let remaining: Vec<&str> = all_nodes.into_iter().filter(|name| !departed.contains(name)).collect();
        for &name in &departed {
            // Restart departed nodes, so that an interrupted decommission can finish.
            if !network.is_running(name) {
                network.start(name);
            }
        }
        checker.run_until_converged(&mut network, &remaining, 60_000);
    }
}
