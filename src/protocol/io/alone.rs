//! A fixture for testing one component of the node in isolation.

use super::{Desk, Errand, Io};
use crate::catalog::TableDefinition;
use crate::cluster::Cluster;
use crate::effect::{Effect, StoreRequest};
use crate::id::NodeId;
use crate::io::Job;
use crate::membership::{Identity, Membership, Pace};
use crate::time::Now;

/// The state and cluster view of a node whose cluster is not bootstrapped yet.
pub(crate) struct Alone {
    pub desk: Desk,
    pub cluster: Cluster,
}

impl Alone {
    /// Creates node `a` at time zero, with one table `t`.
    pub fn new() -> Self {
        let identity = Identity {
            name: "a".into(),
            node: NodeId::of("a"),
            address: "a:1".into(),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: 1,
            seeds: vec!["a:1".into()],
            partitions: 8,
            replicas: 1,
        };
        let mut number = 0;
        let dice = Box::new(move || {
            number += 1;
            number
        });
        let membership = Membership::new(identity, Pace::new(100), None, 1);
        let mut cluster = Cluster::new(membership);
        let table = |catalog: &mut crate::catalog::Catalog| {
            catalog.set_table("t", TableDefinition::default());
        };
        let _ = cluster.membership.change_catalog(table);
        cluster.on_catalog_changed();
        Alone { desk: Desk::new(NodeId::of("a"), Now::default(), 1, 0, dice), cluster }
    }

    pub fn io(&mut self) -> Io<'_> {
        Io::new(&mut self.desk, &self.cluster)
    }

    /// Advances the clocks without any client load.
    pub fn wait(&mut self, ms: u64) {
        self.desk.now.monotonic_ms += ms;
        self.desk.now.wall_us += ms * 1_000;
        self.desk.budget.on_tick();
    }

    /// Simulates one second of continuous client requests.
    pub fn press(&mut self) {
        for _ in 0..100 {
            self.desk.budget.on_request();
            self.wait(10);
        }
    }

    /// Returns the store requests submitted since the last call.
    pub fn stored(&mut self) -> Vec<(Job, StoreRequest)> {
        let mut asked = Vec::new();
        for effect in std::mem::take(&mut self.desk.effects) {
            if let Effect::Store { job, request } = effect {
                asked.push((self.desk.take_job(job).expect("asked once"), request));
            }
        }
        asked
    }

    /// Returns the internal events queued since the last call.
    pub fn errands(&mut self) -> Vec<Errand> {
        std::iter::from_fn(|| self.desk.next_errand()).collect()
    }
}
