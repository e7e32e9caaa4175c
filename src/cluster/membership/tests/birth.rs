//! Tests cluster discovery and bootstrap by nodes without persisted state.

use super::*;

/// Returns every start order of three nodes, combined with various delays between the starts.
fn start_orders() -> impl Iterator<Item = Vec<(&'static str, u64)>> {
    const ORDERS: [[usize; 3]; 6] =
        [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    const GAPS_MS: [u64; 8] = [0, 1, 40, 300, 490, 700, 1_010, 2_500];
    ORDERS.into_iter().flat_map(|order| {
        GAPS_MS.into_iter().flat_map(move |first_ms| {
            GAPS_MS.into_iter().map(move |second_ms| {
                let starts = [0, first_ms, first_ms + second_ms];
                order.iter().zip(starts).map(|(&index, at_ms)| (ABC[index], at_ms)).collect()
            })
        })
    })
}

#[test]
fn three_seeds_settle_in_any_order() {
    let mut slowest_ms = 0;
    for (run, starts) in start_orders().enumerate() {
        let mut network = Network::new(run as u64, Faults::default());
        network.add_all(&ABC, &ABC);
        for &(name, at_ms) in &starts {
            network.run_until(at_ms);
            network.start(name);
        }
        let last_ms = starts[2].1;
        let settled_ms = network.settle(&ABC, last_ms + 3_000).unwrap_or_else(|| {
            panic!("{starts:?} did not settle:\n{}", network.describe());
        });
        slowest_ms = slowest_ms.max(settled_ms - last_ms);
        assert!(network.faults().is_empty(), "{starts:?}: {:?}", network.faults());
        for name in ABC {
            assert_eq!(network.node(name).is_ready(network.now_ms()), Ok(()), "{starts:?}");
            assert_eq!(network.node(name).layout().expect("in a cluster").nodes().len(), 3);
        }
        // Only the first seed reports that it bootstrapped, even after the others have joined.
        let founders = ABC.map(|name| network.node(name).has_founded());
        assert_eq!(founders, [true, false, false], "{starts:?}");
        // The cluster is stable: the layout does not change again, and all nodes stay members.
        let version = network.node("a").layout().expect("in a cluster").version();
        network.run_until(settled_ms + 10_000);
        assert!(network.is_settled(&ABC), "{starts:?}\n{}", network.describe());
        assert_eq!(network.node("a").layout().expect("in a cluster").version(), version);
    }
    println!("three nodes: at most {slowest_ms} ms after the last start");
}

#[test]
fn a_node_alone_is_ready_at_once_and_a_first_seed_soon() {
    let mut network = Network::new(1, Faults::default());
    network.add("alone", &[]);
    network.add_all(&["a"], &ABC);
    network.start("alone");
    network.start("a");
    network.run_until(100);
    assert_eq!(network.node("alone").is_ready(100), Ok(()));
    assert_eq!(network.node("a").is_ready(100), Err(NotReady::Seeking));
    network.run_until(1_100);
    assert_eq!(network.node("a").is_ready(1_100), Ok(()));
    assert_ne!(network.node("a").cluster(), network.node("alone").cluster());
}

#[test]
fn a_node_that_is_not_the_first_seed_never_founds() {
    let mut network = Network::new(2, Faults::default());
    network.add_all(&["b", "c", "d"], &ABC);
    for name in ["b", "c", "d"] {
        network.start(name);
    }
    network.run_until(120_000);
    for name in ["b", "c", "d"] {
        assert_eq!(network.node(name).cluster(), None);
        let not_ready = network.node(name).is_ready(network.now_ms());
        assert_eq!(not_ready, Err(NotReady::NoClusterYet { first: "a:1".into() }));
    }
    network.stop("b");
    network.stop("c");
    network.run_until(130_000);
    let not_ready = network.node("d").is_ready(network.now_ms()).unwrap_err().to_string();
    assert!(not_ready.contains("no seed answers: a:1, b:1, c:1"), "{not_ready}");
}

#[test]
fn a_wiped_first_seed_joins_what_the_others_remember() {
    for wait_ms in [0, 20, 400, 5_000] {
        let mut network = Network::new(6 + wait_ms, Faults::default());
        network.add_all(&ABC, &ABC);
        ABC.iter().for_each(|name| network.start(name));
        network.settle(&ABC, 3_000).expect("three settle");
        let cluster = network.node("b").cluster();
        network.stop("a");
        network.wipe("a");
        let now_ms = network.now_ms();
        network.run_until(now_ms + wait_ms);
        network.start("a");
        let now_ms = network.now_ms();
        network.settle(&ABC, now_ms + 3_000).expect("a is back");
        assert_eq!(network.node("a").cluster(), cluster);
        assert_eq!(network.renewals("a"), 1, "its store forgot, and must know");
        assert!(network.node("a").me().incarnation > 1);
        assert!(network.faults().is_empty());
    }
}

#[test]
fn a_wiped_first_seed_waits_for_others_that_are_just_starting() {
    let mut network = Network::new(7, Faults::default());
    network.add_all(&ABC, &ABC);
    ABC.iter().for_each(|name| network.start(name));
    network.settle(&ABC, 3_000).expect("three settle");
    let cluster = network.node("b").cluster();
    ABC.iter().for_each(|name| network.stop(name));
    network.wipe("a");
    network.start("a");
    let now_ms = network.now_ms();
    network.run_until(now_ms + 600);
    network.start("b");
    network.start("c");
    network.settle(&ABC, now_ms + 4_000).expect("three settle again");
    assert_eq!(network.node("a").cluster(), cluster);
}

#[test]
fn a_founder_that_dies_while_founding_leaves_no_second_cluster() {
    // Crash the first seed at various times before and after it persists the cluster.
    for crash_ms in (980..1_200).step_by(4) {
        let mut network = Network::new(crash_ms, Faults::default());
        network.slow_disks(40);
        network.add_all(&ABC, &ABC);
        network.start("b");
        network.start("a");
        network.run_until(crash_ms);
        network.stop("a");
        network.run_until(crash_ms + 100);
        // Node b, which may have learned of the cluster, is down while a restarts.
        network.stop("b");
        network.start("a");
        network.run_until(crash_ms + 3_000);
        network.start("b");
        network.start("c");
        network.settle(&ABC, crash_ms + 6_000).unwrap_or_else(|| {
            panic!("crash at {crash_ms}:\n{}", network.describe());
        });
        assert!(network.faults().is_empty(), "crash at {crash_ms}: {:?}", network.faults());
    }
}

#[test]
fn two_lists_that_disagree_about_the_first_make_one_cluster() {
    for gap_ms in (0..2_000).step_by(30) {
        let mut network = Network::new(gap_ms, Faults::default());
        network.add("a", &["a", "b"]);
        network.add("b", &["b", "a"]);
        network.start("a");
        network.run_until(gap_ms);
        network.start("b");
        network.settle(&["a", "b"], gap_ms + 4_000).unwrap_or_else(|| {
            panic!("{gap_ms} ms apart:\n{}", network.describe());
        });
    }
}

#[test]
fn a_founder_knows_which_seeds_may_have_another_cluster() {
    let mut network = Network::new(1, Faults::default());
    network.add_all(&ABC, &ABC);
    for (started, silent) in [(1, 2), (2, 1), (3, 0)] {
        network.start(ABC[started - 1]);
        let until_ms = network.now_ms() + 20_000;
        assert!(network.settle(&ABC[..started], until_ms).is_some());
        assert_eq!(network.node("a").silent_seeds().len(), silent);
    }
}
