//! Checks that only its seed decides a run.

use std::collections::BTreeSet;
use std::time::Duration;

use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_memory_cluster::{
    MemoryCluster, MessageTrace, Setup, enter_simulation, paused_runtime,
};
use kinfold_protocol::message::{ItemOperation, Response};

use crate::items::{self, ItemId};
use crate::plan::Plan;
use crate::run_plan;
use crate::world::EVENTUAL;

/// Runs each plan twice, and compares the reports and the hashes of all messages.
fn assert_replay_identically(plans: impl IntoIterator<Item = Plan>) {
    let mut hashes = BTreeSet::new();
    for plan in plans {
        let (first, second) = (run_plan(&plan, true), run_plan(&plan, true));
        println!("seed {}: messages {:x?}", plan.seed, first.message_hash);
        assert_eq!(first.violation, None);
        assert_eq!(first, second);
        assert!(hashes.insert(first.message_hash), "two seeds have the same hash");
    }
}

#[test]
fn seeds_replay_identically() {
    assert_replay_identically((0..3).map(|seed| {
        let mut plan = Plan::from_seed(seed, 2);
        plan.steps.truncate(1);
        plan
    }));
}

#[test]
#[ignore = "long tier"]
fn whole_plans_replay_identically() {
    assert_replay_identically((0..12).map(|seed| Plan::from_seed(seed, 2 + seed as usize % 2)));
}

/// A node expires the requests that were queued during a pause, but a stalled host is not one.
#[test]
fn host_stall_does_not_change_a_run() {
    let read_during_stall = |stall| {
        paused_runtime().block_on(async {
            let _simulation = enter_simulation(0);
            let trace = MessageTrace::start();
            let setup = Setup { message_trace: Some(trace.clone()), ..Setup::default() };
            let cluster = MemoryCluster::start(setup).await;
            cluster.set_table(EVENTUAL, TableDefinition::default()).await;

            let item = ItemId { table: EVENTUAL, key: 0 };
            let node = &cluster.nodes[0];
            let request = items::eventual_request(node, item, ItemOperation::Get { raw: true });
            let queued_read = node.requests.execute_item(request.expect("the table exists"));
            std::thread::sleep(stall);
            let response = queued_read.await;
            assert!(matches!(response, Response::Absent { .. }), "{response:?}");
            trace.hash()
        })
    };
    let stall = Duration::from_millis(PAUSE_THRESHOLD_MS);
    assert_eq!(read_during_stall(Duration::ZERO), read_during_stall(stall));
}
