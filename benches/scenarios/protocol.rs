//! Microbenchmarks for the protocol: ring operations, and complete puts and gets on three state
//! machines.

use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_cluster::layout::{Layout, PlacementCandidate};
use kinfold_cluster::ring::Ring;

use super::Scenario;
use super::items::{self, SharedFixture};
use super::memory_cluster::MemoryCluster;

/// Returns scenarios for a complete put and get. The cost is the total over three state machines
/// and their in-memory stores.
pub fn state_machine_scenarios() -> Vec<Scenario> {
    items::scenarios::<MemoryCluster>("machine", &SharedFixture::default())
}

/// Returns layout candidates spread over five zones and three weights.
fn candidates(nodes: usize) -> Vec<PlacementCandidate> {
    (0..nodes)
        .map(|number| PlacementCandidate {
            node: NodeId::from_name(&format!("n{number}")),
            weight_milli: 1000 + 500 * (number as u32 % 3),
            zone: Arc::from(format!("z{}", number % 5)),
        })
        .collect()
}

/// Computes a layout for the given numbers of nodes and partitions.
fn layout(nodes: usize, partitions: u32) -> Layout {
    let members = candidates(nodes);
    Layout::bootstrap(partitions, 3, members[0].clone()).next(&members)
}

/// Returns scenarios that build and query a ring of 1,000 nodes and 65,536 partitions.
pub fn ring_scenarios() -> Vec<Scenario> {
    let layout = Arc::new(layout(1_000, 65_536));
    let ring = Ring::new(layout.clone());
    let mut partition = 0;
    vec![
        Scenario::new(
            "ring/build, 1,000 nodes, 65,536 partitions",
            move || layout.clone(),
            Ring::new,
        )
        .with_batch_size(4),
        Scenario::new(
            "ring/preference list, 1,000 nodes, 65,536 partitions",
            || (),
            move |()| {
                // A large odd stride visits every partition without cache locality.
                partition = (partition + 40_503) % 65_536;
                ring.preference_list(Partition(partition)).len()
            },
        ),
    ]
}
