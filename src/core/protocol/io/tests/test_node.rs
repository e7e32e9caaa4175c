//! A fixture for testing one component of the node in isolation.

use kinfold_causality::id::NodeId;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_cluster::membership::{GossipTiming, Membership, NodeIdentity};

use crate::cluster::ClusterView;
use crate::effect::{Effect, StoreRequest};
use crate::io::{InternalEvent, Io, Job, NodeState};

/// Returns the identity of node `a`, which is its own seed.
pub(crate) fn identity() -> NodeIdentity {
    NodeIdentity {
        name: "a".into(),
        node: NodeId::from_name("a"),
        address: "a:1".into(),
        weight_milli: 1000,
        zone: "z".into(),
        wire_version: 1,
        seeds: vec!["a:1".into()],
        partitions: 8,
        replicas: 1,
    }
}

/// Returns a generator of the numbers 1, 2, 3 and so on.
pub(crate) fn counting_rng() -> Box<dyn FnMut() -> u64 + Send> {
    let mut counter = 0;
    Box::new(move || {
        counter += 1;
        counter
    })
}

/// The state and cluster view of a node whose cluster is not bootstrapped yet.
pub(crate) struct TestNode {
    pub node_state: NodeState,
    pub cluster: ClusterView,
}

impl TestNode {
    /// Creates node `a` at time zero, with one table `t`.
    pub fn new() -> Self {
        let membership = Membership::new(identity(), GossipTiming::new(100), None, 1);
        let mut cluster = ClusterView::new(membership);
        let add_table = |catalog: &mut kinfold_cluster::catalog::Catalog| {
            catalog.set_table("t", TableDefinition::default());
        };
        let _ = cluster.membership.change_catalog(add_table);
        cluster.on_catalog_changed();
        TestNode {
            node_state: NodeState::new(
                NodeId::from_name("a"),
                Now::default(),
                1,
                0,
                counting_rng(),
            ),
            cluster,
        }
    }

    pub fn io(&mut self) -> Io<'_> {
        Io::new(&mut self.node_state, &self.cluster)
    }

    /// Advances the clocks without any client load.
    pub fn advance_time(&mut self, ms: u64) {
        self.node_state.now.monotonic_ms += ms;
        self.node_state.now.wall_us += ms * 1_000;
        self.node_state.budget.on_tick();
    }

    /// Simulates one second of continuous client requests.
    pub fn simulate_client_load(&mut self) {
        for _ in 0..100 {
            self.node_state.budget.on_request();
            self.advance_time(10);
        }
    }

    /// Returns the store requests submitted since the last call.
    pub fn take_store_requests(&mut self) -> Vec<(Job, StoreRequest)> {
        let mut requests = Vec::new();
        for effect in std::mem::take(&mut self.node_state.effects) {
            if let Effect::Store { job, request } = effect {
                requests
                    .push((self.node_state.take_job(job).expect("the job is pending"), request));
            }
        }
        requests
    }

    /// Returns the internal events queued since the last call.
    pub fn take_internal_events(&mut self) -> Vec<InternalEvent> {
        std::iter::from_fn(|| self.node_state.next_internal_event()).collect()
    }
}
