//! Tests bootstrap, joining and gossip convergence with real membership state machines in virtual
//! time.

use super::*;
use crate::catalog::TableDefinition;
use crate::layout::PlacementCandidate;

mod bootstrap;
mod layout_changes;
mod network;
mod random;
mod steady_state;
mod upgrade;
use network::{NetworkFaults, TestCluster};

const THREE_NODES: [&str; 3] = ["a", "b", "c"];
/// The options of a first seed that bootstraps after a timeout.
const WITHOUT_ALL_SEEDS: BootstrapOptions =
    BootstrapOptions { require_all_seeds: false, origin: None };

/// Starts [`THREE_NODES`], and waits until they have formed a cluster.
fn three_converged_nodes(seed: u64) -> TestCluster {
    let mut network = TestCluster::new(seed, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    THREE_NODES.iter().for_each(|name| network.start(name));
    network.run_until_converged(&THREE_NODES, 3_000).expect("the nodes converge");
    network
}

#[test]
fn twenty_concurrent_joins_cause_few_layout_changes() {
    let names: Vec<String> = (0..20).map(|number| format!("node-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut network = TestCluster::new(3, NetworkFaults::default());
    network.add_nodes(&names, &names[..2]);
    names.iter().for_each(|name| network.start(name));
    let converged_ms = network.run_until_converged(&names, 5_000).expect("the nodes converge");
    println!("twenty nodes: {converged_ms} ms");
    let layout = network.node(names[0]).layout().expect("in a cluster");
    assert_eq!(layout.nodes().len(), 20);
    assert!(layout.version() <= 3, "one change, not twenty: {layout:?}");
    assert!(converged_ms < 700, "waiting nodes are notified immediately");
}

#[test]
fn ten_staggered_joins_cause_one_layout_change() {
    let joining_nodes: Vec<String> = (0..10).map(|number| format!("new-{number}")).collect();
    let mut network = three_converged_nodes(23);
    let layout_version_of =
        |network: &TestCluster| network.node("a").layout().expect("in a cluster").version();
    let initial_version = layout_version_of(&network);
    for name in &joining_nodes {
        network.add_node(name, &THREE_NODES);
        network.start(name);
        network.run_for(300);
    }
    let mut all_nodes: Vec<&str> = joining_nodes.iter().map(String::as_str).collect();
    all_nodes.extend(THREE_NODES);
    let now_ms = network.now_ms();
    network.run_until_converged(&all_nodes, now_ms + 3_000).expect("the nodes converge");
    assert_eq!(layout_version_of(&network), initial_version + 1);
}

#[test]
fn same_version_layouts_resolve_to_greater_digest() {
    let candidate = |name: &str| PlacementCandidate {
        node: NodeId::from_name(name),
        weight_milli: 1_000,
        zone: "z".into(),
    };
    let initial_layout = Layout::bootstrap(32, 3, candidate("a"));
    let proposals = ["b", "c"].map(|name| initial_layout.next(&[candidate("a"), candidate(name)]));
    let winning_digest = |order: [&Layout; 3]| {
        let mut membership = network::standalone_membership("a");
        order.into_iter().for_each(|layout| membership.add_layout(layout.clone()));
        membership.layout().expect("a layout was added").digest()
    };
    let greater_digest = proposals[0].digest().max(proposals[1].digest());
    assert_eq!(winning_digest([&initial_layout, &proposals[0], &proposals[1]]), greater_digest);
    assert_eq!(winning_digest([&proposals[1], &proposals[0], &initial_layout]), greater_digest);
}

#[test]
fn a_restart_needs_no_seed() {
    let mut network = three_converged_nodes(4);
    let cluster = network.node("a").cluster();
    let (version, incarnation) = {
        let c = network.node("c");
        (c.layout().expect("in a cluster").version(), c.local_member().incarnation)
    };
    THREE_NODES.iter().for_each(|name| network.stop(name));
    // Node c restarts on another port, with a seed list that has only a dead address.
    network.reconfigure("c", "c:2", &["nowhere:1"]);
    network.start("b");
    network.start("c");
    assert!(matches!(
        network.node("b").is_ready(network.now_ms()),
        Err(NotReadyReason::CatchingUp)
    ));
    let now_ms = network.now_ms();
    network.run_until_converged(&["b", "c"], now_ms + 3_000).expect("two find one another");
    let c = network.node("c");
    assert_eq!(c.cluster(), cluster);
    assert_eq!(c.layout().expect("in a cluster").version(), version, "a crash is not a leave");
    assert_eq!(c.local_member().incarnation, incarnation + 1);
    assert_eq!(network.node("b").address(NodeId::from_name("c")).map(|a| &**a), Some("c:2"));
    assert_eq!(network.incarnation_renewals("c"), 0);
    assert_eq!(c.is_ready(network.now_ms()), Ok(()));
}

#[test]
fn last_surviving_node_becomes_ready() {
    let mut network = three_converged_nodes(5);
    THREE_NODES.iter().for_each(|name| network.stop(name));
    network.start("b");
    network.run_for(5_000);
    let b = network.node("b");
    assert_eq!(b.is_ready(network.now_ms()), Ok(()));
    assert!(!b.is_up(NodeId::from_name("a")) && !b.is_up(NodeId::from_name("c")));
}

#[test]
fn node_restored_from_before_the_first_join_is_not_ready_alone() {
    let mut network = TestCluster::new(5, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    network.start_with("a", WITHOUT_ALL_SEEDS);
    network.run_for(3_000);
    let disk_of_only_member = network.disk("a");
    ["b", "c"].iter().for_each(|name| network.start(name));
    network.run_until_converged(&THREE_NODES, 6_000).expect("the nodes converge");

    network.stop("a");
    network.restore_disk("a", disk_of_only_member.clone());
    network.start("a");
    assert_eq!(network.node("a").is_ready(network.now_ms()), Err(NotReadyReason::CatchingUp));
    network.run_until_converged(&THREE_NODES, 9_000).expect("it learns of its peers");

    // If no seed responds, it may indeed be the only member.
    THREE_NODES.iter().for_each(|name| network.stop(name));
    network.restore_disk("a", disk_of_only_member);
    network.start("a");
    network.run_for(5_000);
    assert_eq!(network.node("a").is_ready(network.now_ms()), Ok(()));
}

#[test]
fn two_clusters_never_mix() {
    let mut network = TestCluster::new(9, NetworkFaults::default());
    network.add_nodes(&["a", "b"], &["a", "b"]);
    network.add_nodes(&["x", "y"], &["x", "y"]);
    for name in ["a", "b", "x", "y"] {
        network.start(name);
    }
    network.run_until_converged(&["a", "b"], 3_000).expect("the nodes converge");
    network.run_until_converged(&["x", "y"], 3_000).expect("the nodes converge");
    // The operator of y adds a seed of the other cluster.
    network.stop("y");
    network.reconfigure("y", "y:1", &["a", "x"]);
    network.start("y");
    network.run_for(30_000);
    assert!(network.has_converged(&["a", "b"]) && network.has_converged(&["x", "y"]));
    assert_ne!(network.node("a").cluster(), network.node("x").cluster());
    assert_eq!(network.node("a").members().count(), 2);
    assert_eq!(network.node("y").members().count(), 2);
    let faults = network.reported_faults();
    let mismatch_count = |name| {
        let is_mismatch = |(node, fault): &&(String, MembershipFault)| {
            node == name && matches!(fault, MembershipFault::ClusterIdMismatch { .. })
        };
        faults.iter().filter(is_mismatch).count()
    };
    assert_eq!((mismatch_count("y"), mismatch_count("a")), (1, 1), "once each: {faults:?}");
}

#[test]
fn unsolicited_gossip_does_not_make_node_join() {
    let mut network = TestCluster::new(10, NetworkFaults::default());
    network.add_node("stranger", &["stranger", "b"]); // misconfigured: b has other seeds
    network.add_node("b", &["a", "b"]);
    network.start("b");
    network.start("stranger");
    network.run_until(30_000);
    assert!(network.node("stranger").cluster().is_some());
    assert_eq!(network.node("b").cluster(), None);
}

#[test]
fn response_to_previous_process_does_not_trigger_join() {
    let seed_response = |digest: GossipDigest| {
        let mut seed = network::standalone_membership("seed");
        let bootstrap_effects = seed.tick(10, 10, &mut || 7);
        let Some(MembershipEffect::Persist { revision }) = bootstrap_effects.first() else {
            panic!("expected a Persist effect first: {bootstrap_effects:?}");
        };
        seed.on_persisted(*revision, 20);
        let request = GossipMessage::Digest(Box::new(digest));
        let mut effects = seed.on_message(NodeId::from_name("b"), request, 30, 30);
        match effects.pop() {
            Some(MembershipEffect::Send { message, .. }) => message,
            other => panic!("expected a response: {other:?}"),
        }
    };
    let poll_seed = |membership: &mut Membership| {
        let effects = membership.tick(10, 10, &mut || 7);
        effects
            .into_iter()
            .find_map(|effect| match effect {
                MembershipEffect::SendToAddress {
                    message: GossipMessage::Digest(digest), ..
                } => Some(*digest),
                _ => None,
            })
            .expect("the node polls its seed")
    };
    let mut old_process = network::joining_membership("b", 1);
    let mut new_process = network::joining_membership("b", 1_000);
    let response = seed_response(poll_seed(&mut old_process));
    poll_seed(&mut new_process);
    new_process.on_message(NodeId::from_name("seed"), response.clone(), 40, 40);
    assert_eq!(new_process.cluster(), None);
    old_process.on_message(NodeId::from_name("seed"), response, 40, 40);
    assert_eq!(old_process.cluster(), Some(ClusterId(7)));
}

#[test]
fn node_id_collision_is_rejected() {
    let mut network = TestCluster::new(11, NetworkFaults::default());
    network.add_nodes(&["a", "b"], &["a"]);
    network.start("a");
    network.start("b");
    network.run_until_converged(&["a", "b"], 3_000).expect("the nodes converge");
    network.add_node("double", &["a"]);
    network.set_node_id("double", NodeId::from_name("b"));
    network.start("double");
    network.run_for(5_000);
    assert_eq!(network.node("double").cluster(), None);
    let not_ready_reason = network.node("double").is_ready(network.now_ms()).unwrap_err();
    assert!(
        matches!(not_ready_reason, NotReadyReason::Fault(MembershipFault::NodeIdCollision { .. })),
        "{not_ready_reason:?}"
    );
    assert!(network.has_converged(&["a", "b"]));
    assert_eq!(&*network.node("a").member(NodeId::from_name("b")).expect("a member").name, "b");
}

#[test]
fn duplicate_node_name_is_reported() {
    let mut network = TestCluster::new(12, NetworkFaults::default());
    network.add_nodes(&["a", "b"], &["a"]);
    network.start("a");
    network.start("b");
    network.run_until_converged(&["a", "b"], 3_000).expect("the nodes converge");
    network.add_node("b2", &["a"]);
    network.rename("b2", "b");
    network.start("b2");
    network.run_for(20_000);
    let faults = network.reported_faults();
    assert!(
        faults.iter().any(|(_, fault)| matches!(fault, MembershipFault::DuplicateName { .. })),
        "{faults:?}"
    );
}

#[test]
fn a_restored_node_takes_a_higher_incarnation() {
    let mut network = three_converged_nodes(13);
    let backup = network.disk("b");
    for _ in 0..3 {
        network.stop("b");
        network.start("b");
        let now_ms = network.now_ms();
        network.run_until_converged(&THREE_NODES, now_ms + 3_000).expect("the nodes converge");
    }
    let incarnation_before_restore = network.node("b").local_member().incarnation;
    assert_eq!(network.incarnation_renewals("b"), 0);
    network.stop("b");
    network.restore_disk("b", backup);
    network.start("b");
    network.run_for(3_000);
    assert!(network.has_converged(&THREE_NODES));
    assert!(network.node("b").local_member().incarnation > incarnation_before_restore);
    assert_eq!(network.incarnation_renewals("b"), 1);
}

#[test]
fn catalog_changes_converge_quickly() {
    let mut network = TestCluster::new(14, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    THREE_NODES.iter().for_each(|name| network.start(name));
    // A node can propose tables before the cluster exists.
    network
        .change_catalog("c", |catalog| catalog.propose_table("carts", TableDefinition::default()));
    network.run_until_converged(&THREE_NODES, 3_000).expect("the nodes converge");
    assert!(network.node("a").catalog().table("carts").is_some());
    let changed_ms = network.now_ms();
    network.change_catalog("a", |catalog| catalog.set_table("one", TableDefinition::default()));
    network.change_catalog("b", |catalog| catalog.set_table("two", TableDefinition::default()));
    let converged_ms = network
        .run_until_converged(&THREE_NODES, changed_ms + 1_000)
        .expect("changes are pushed immediately");
    for name in THREE_NODES {
        let catalog = network.node(name).catalog();
        assert!(catalog.table("one").is_some() && catalog.table("two").is_some());
    }
    assert!(converged_ms - changed_ms < 500, "{} ms", converged_ms - changed_ms);
}

#[test]
fn joining_node_withdraws_its_proposals() {
    use crate::catalog::{Catalog, Digest, ModuleInfo, ModuleKind};

    let propose = |catalog: &mut Catalog, n: u32| {
        catalog.propose_table("carts", TableDefinition { n, ..TableDefinition::default() });
        let module = ModuleInfo::new(Digest::of(&n.to_le_bytes()), 1, ModuleKind::Reconciler, "");
        catalog.propose_reconciler("lww", module);
    };
    // In one of the two orders, the joining node's value would win the tie.
    for (existing, joining) in [(1, 2), (2, 1)] {
        let mut network = three_converged_nodes(16);
        for name in THREE_NODES {
            network.change_catalog(name, |catalog| propose(catalog, existing));
        }
        let expected = network.node("a").catalog().clone();
        network.add_node("d", &THREE_NODES);
        network.start("d");
        network.change_catalog("d", |catalog| propose(catalog, joining));
        network.run_for(5_000);
        for name in ["a", "d"] {
            assert_eq!(*network.node(name).catalog(), expected, "node {name}");
        }
    }
}

#[test]
fn concurrent_layout_proposals_converge() {
    let mut network = TestCluster::new(15, NetworkFaults::default());
    let names = ["a", "b", "c", "d", "e", "f"];
    network.add_nodes(&names, &["a", "d"]);
    for name in ["a", "b", "c", "d"] {
        network.start(name);
    }
    network.run_until_converged(&["a", "b", "c", "d"], 4_000).expect("the nodes converge");
    let version = network.node("a").layout().expect("in a cluster").version();
    // On each side of the network partition, a new node joins and a layout is proposed.
    network.partition_network(&["a", "b", "e"]);
    network.start("e");
    network.start("f");
    network.run_for(20_000);
    let layout_id = |network: &TestCluster, name| {
        let layout = network.node(name).layout().expect("in a cluster");
        (layout.version(), layout.digest())
    };
    assert_eq!(layout_id(&network, "a").0, version + 1);
    assert_eq!(layout_id(&network, "d").0, version + 1);
    assert_ne!(layout_id(&network, "a"), layout_id(&network, "d"));
    network.heal();
    // After healing, the winning layout includes only one side's new node; the following layout
    // version includes both.
    network.run_for(10_000);
    assert!(network.has_converged(&names), "{}", network.describe());
    assert_eq!(network.node("a").layout().expect("in a cluster").nodes().len(), 6);
}

#[test]
fn zero_weight_node_joins_without_data() {
    let mut network = TestCluster::new(20, NetworkFaults::default());
    network.add_nodes(&THREE_NODES, &THREE_NODES);
    network.set_weight("c", 0);
    THREE_NODES.iter().for_each(|name| network.start(name));
    network.run_until_converged(&THREE_NODES, 6_000).expect("the nodes converge");
    let c = network.node("c");
    assert_eq!(c.local_member().status, MemberStatus::Up);
    assert!(!c.layout().expect("in a cluster").nodes().contains(&NodeId::from_name("c")));
}

#[test]
fn membership_record_of_another_node_is_rejected() {
    let mut network = TestCluster::new(21, NetworkFaults::default());
    network.add_nodes(&["a", "b"], &["a"]);
    network.start("a");
    network.run_until(1_000);
    let disk = network.disk("a");
    network.restore_disk("b", disk);
    network.start("b");
    let not_ready_reason = network.node("b").is_ready(1_000);
    assert_eq!(not_ready_reason, Err(NotReadyReason::Fault(MembershipFault::ForeignDataDir)));
}
