//! Tests cluster discovery and bootstrap by nodes without persisted state.

use super::*;

/// Returns every start order of three nodes, with various delays, as lists of `(node name, start
/// time in ms)`.
fn start_orders() -> impl Iterator<Item = Vec<(&'static str, u64)>> {
    const ORDERS: [[usize; 3]; 6] =
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    const GAPS_MS: [u64; 8] = [0, 1, 40, 300, 490, 700, 1_010, 2_500];
    ORDERS.into_iter().flat_map(|order| {
        GAPS_MS.into_iter().flat_map(move |first_ms| {
            GAPS_MS.into_iter().map(move |second_ms| {
                let starts = [0, first_ms, first_ms + second_ms];
                order
                    .iter()
                    .zip(starts)
                    .map(|(&index, at_ms)| (THREE_NODES[index], at_ms))
                    .collect()
            })
        })
    })
}

#[test]
fn three_seeds_converge_in_any_start_order() {
    let mut slowest_ms = 0;
    for (run_index, start_schedule) in start_orders().enumerate() {
        let mut network = TestCluster::new(run_index as u64, NetworkFaults::default());
        network.add_nodes(&THREE_NODES, &THREE_NODES);
        for &(name, at_ms) in &start_schedule {
            network.run_until(at_ms);
            network.start(name);
        }
        let last_start_ms = start_schedule[2].1;
        let converged_ms =
            network.run_until_converged(&THREE_NODES, last_start_ms + 3_000).unwrap_or_else(|| {
                panic!("{start_schedule:?} did not converge:\n{}", network.describe());
            });
        slowest_ms = slowest_ms.max(converged_ms - last_start_ms);
        assert!(
            network.reported_faults().is_empty(),
            "{start_schedule:?}: {:?}",
            network.reported_faults()
        );
        for name in THREE_NODES {
            assert_eq!(network.node(name).is_ready(network.now_ms()), Ok(()), "{start_schedule:?}");
            assert_eq!(network.node(name).layout().expect("in a cluster").nodes().len(), 3);
        }
        // Only the first seed reports that it bootstrapped, even after the others have joined.
        let has_bootstrapped_by_node =
            THREE_NODES.map(|name| network.node(name).has_bootstrapped());
        assert_eq!(has_bootstrapped_by_node, [true, false, false], "{start_schedule:?}");
        // The cluster is stable: the layout does not change again, and all nodes stay members.
        let version = network.node("a").layout().expect("in a cluster").version();
        network.run_until(converged_ms + 10_000);
        assert!(network.has_converged(&THREE_NODES), "{start_schedule:?}\n{}", network.describe());
        assert_eq!(network.node("a").layout().expect("in a cluster").version(), version);
    }
    println!("three nodes: at most {slowest_ms} ms after the last start");
}

#[test]
fn seedless_node_bootstraps_immediately_and_first_seed_after_timeout_if_allowed() {
    let mut network = TestCluster::new(1, NetworkFaults::default());
    network.add_node("alone", &[]);
    network.add_nodes(&["a"], &THREE_NODES);
    network.start("alone");
    network.start_with("a", WITHOUT_ALL_SEEDS);
    network.run_until(100);
    assert_eq!(network.node("alone").is_ready(100), Ok(()));
    assert_eq!(network.node("a").is_ready(100), Err(NotReadyReason::DiscoveringCluster));
    network.run_until(1_100);
    assert_eq!(network.node("a").is_ready(1_100), Ok(()));
    assert_ne!(network.node("a").cluster(), network.node("alone").cluster());
}

#[test]
fn only_first_seed_bootstraps() {
    let mut network = TestCluster::new(2, NetworkFaults::default());
    network.add_nodes(&["b", "c", "d"], &THREE_NODES);
    for name in ["b", "c", "d"] {
        network.start(name);
    }
    network.run_until(120_000);
    for name in ["b", "c", "d"] {
        assert_eq!(network.node(name).cluster(), None);
        let readiness = network.node(name).is_ready(network.now_ms());
        assert_eq!(readiness, Err(NotReadyReason::NoClusterYet { first_seed: "a:1".into() }));
    }
    network.stop("b");
    network.stop("c");
    network.run_until(130_000);
    let readiness = network.node("d").is_ready(network.now_ms()).unwrap_err().to_string();
    assert!(readiness.contains("no seed responds: a:1, b:1, c:1"), "{readiness}");
}

#[test]
fn wiped_first_seed_rejoins_existing_cluster() {
    for wait_ms in [0, 20, 400, 5_000] {
        let mut network = three_converged_nodes(6 + wait_ms);
        let cluster = network.node("b").cluster();
        network.stop("a");
        network.wipe_disk("a");
        network.run_for(wait_ms);
        network.start("a");
        let now_ms = network.now_ms();
        network.run_until_converged(&THREE_NODES, now_ms + 3_000).expect("a is back");
        assert_eq!(network.node("a").cluster(), cluster);
        assert_eq!(network.incarnation_renewals("a"), 1, "the store gets a new incarnation");
        assert!(network.node("a").local_member().incarnation > 1);
        assert!(network.reported_faults().is_empty());
    }
}

#[test]
fn a_wiped_first_seed_waits_for_others_that_are_just_starting() {
    let mut network = three_converged_nodes(7);
    let cluster = network.node("b").cluster();
    THREE_NODES.iter().for_each(|name| network.stop(name));
    network.wipe_disk("a");
    network.start_with("a", WITHOUT_ALL_SEEDS);
    let now_ms = network.now_ms();
    network.run_until(now_ms + 600);
    network.start("b");
    network.start("c");
    network.run_until_converged(&THREE_NODES, now_ms + 4_000).expect("the nodes converge");
    assert_eq!(network.node("a").cluster(), cluster);
}

#[test]
fn crash_during_bootstrap_creates_no_second_cluster() {
    // Crash the first seed at various times before and after it persists the cluster.
    for crash_ms in (980..1_200).step_by(4) {
        let mut network = TestCluster::new(crash_ms, NetworkFaults::default());
        network.set_disk_latency(40);
        network.add_nodes(&THREE_NODES, &THREE_NODES);
        network.start("b");
        network.start_with("a", WITHOUT_ALL_SEEDS);
        network.run_until(crash_ms);
        network.stop("a");
        network.run_until(crash_ms + 100);
        // Keep node `b`, which may have learned of the cluster, down while node `a` restarts.
        network.stop("b");
        network.start_with("a", WITHOUT_ALL_SEEDS);
        network.run_until(crash_ms + 3_000);
        network.start("b");
        network.start("c");
        network.run_until_converged(&THREE_NODES, crash_ms + 6_000).unwrap_or_else(|| {
            panic!("crash at {crash_ms}:\n{}", network.describe());
        });
        assert!(
            network.reported_faults().is_empty(),
            "crash at {crash_ms}: {:?}",
            network.reported_faults()
        );
    }
}

#[test]
fn conflicting_seed_orders_form_one_cluster() {
    for gap_ms in (0..2_000).step_by(30) {
        let mut network = TestCluster::new(gap_ms, NetworkFaults::default());
        network.add_node("a", &["a", "b"]);
        network.add_node("b", &["b", "a"]);
        network.start("a");
        network.run_until(gap_ms);
        network.start("b");
        network.run_until_converged(&["a", "b"], gap_ms + 4_000).unwrap_or_else(|| {
            panic!("{gap_ms} ms apart:\n{}", network.describe());
        });
    }
}

#[test]
fn first_seed_names_the_seeds_that_it_waits_for() {
    let mut network = TestCluster::new(1, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    for (name, silent_seeds) in [("a", "b:1, c:1"), ("b", "c:1")] {
        network.start(name);
        network.run_for(120_000);
        let reason = NotReadyReason::AwaitingSeeds { seeds: silent_seeds.to_owned() };
        assert_eq!(network.node("a").is_ready(network.now_ms()), Err(reason));
    }
    network.start("c");
    let until_ms = network.now_ms() + 3_000;
    network.run_until_converged(&THREE_NODES, until_ms).expect("the nodes converge");
}
