//! Fault injection for the strict-table linearizability test. Faults run one at a time, except that
//! each membership change is combined with a second fault.

use std::thread;
use std::time::Duration;

use kinfold_base::clock::SeededRng;
use serde_json::json;

use super::network::TestNetwork;
use super::shim::FaultShim;
use super::strict::WorkloadState;
use crate::common::{Cluster, Request, ResponseExt, eventually, wait_until};

pub const NODE_COUNT: usize = 4;
/// Maximum duration of a fault that overlaps a membership change. Long enough for a leader
/// election.
const MAX_OVERLAP_FAULT_MS: u64 = 2_500;
const MAX_CLOCK_OFFSET_S: u64 = 2 * 3_600;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    Kill,
    Pause,
    Stop,
    IsolateNode,
    CutLink,
    OneWayPartition,
    FullDisk,
    ClockSkew,
    /// A node restarts with an empty data directory.
    WipeDisk,
    /// A node is decommissioned, then rejoins with an empty data directory.
    Leave,
    /// A node is killed and removed from the cluster, then rejoins with an empty data directory.
    Remove,
    /// A node restarts with a different weight, which triggers rebalancing.
    ChangeWeight,
}

/// The faults injected in each round, in order.
pub const FAULT_SCHEDULE: [Fault; 16] = {
    use Fault::{
        ChangeWeight, ClockSkew, CutLink, FullDisk, IsolateNode, Kill, Leave, OneWayPartition,
        Pause, Remove, Stop, WipeDisk,
    };
    [
        Kill,
        Pause,
        WipeDisk,
        IsolateNode,
        Stop,
        Leave,
        FullDisk,
        CutLink,
        ClockSkew,
        Remove,
        OneWayPartition,
        Kill,
        ChangeWeight,
        Pause,
        IsolateNode,
        CutLink,
    ]
};

/// Faults that may be injected during a membership change.
const OVERLAP_FAULTS: [Fault; 4] =
    [Fault::Kill, Fault::Pause, Fault::IsolateNode, Fault::OneWayPartition];

/// Injects faults and membership changes into a cluster.
pub struct FaultInjector<'c> {
    pub cluster: &'c Cluster,
    network: TestNetwork,
    /// One `LD_PRELOAD` clock and disk fault injector per node. Empty if the library cannot be
    /// built on this machine.
    shims: Vec<FaultShim>,
    pub rng: SeededRng,
}

impl<'c> FaultInjector<'c> {
    /// Starts the nodes, creates the strict table and waits until it has three replicas.
    pub fn new(
        cluster: &'c Cluster,
        network: TestNetwork,
        shims: Vec<FaultShim>,
        seed: u64,
    ) -> Self {
        cluster.start_all();
        let table = r#"{"consistency":"strict"}"#;
        cluster.client(0).put("/v1/tables/stock", table).assert_status(201);
        let injector = FaultInjector { cluster, network, shims, rng: SeededRng::from_seed(seed) };
        injector.wait_fully_replicated();
        injector
    }

    fn random_index(&mut self, bound: usize) -> usize {
        (self.rng.next_u64() % bound as u64) as usize
    }

    /// Injects a fault, lets the clients run, and heals it.
    pub fn run_fault(&mut self, shared: &WorkloadState, fault: Fault) {
        use Fault::{ChangeWeight, ClockSkew, FullDisk, Leave, Remove, WipeDisk};
        if matches!(fault, FullDisk | ClockSkew) && self.shims.is_empty() {
            return;
        }
        let node = self.random_index(NODE_COUNT);
        if matches!(fault, WipeDisk | Leave | Remove | ChangeWeight) {
            // Wait for full replication first, so that the change cannot destroy the last replica.
            self.wait_fully_replicated();
            let overlap_fault = OVERLAP_FAULTS[self.random_index(OVERLAP_FAULTS.len())];
            let other = (node + 1 + self.random_index(NODE_COUNT - 1)) % NODE_COUNT;
            println!("{fault:?} at node {node}, {overlap_fault:?} at node {other}");
            self.start_membership_change(fault, node);
            self.inject(overlap_fault, other);
            thread::sleep(Duration::from_millis(
                self.random_index(MAX_OVERLAP_FAULT_MS as usize) as u64
            ));
            self.heal(overlap_fault, other);
            self.finish_membership_change(fault, node);
        } else {
            println!("{fault:?} at node {node}");
            self.inject(fault, node);
            shared.wait_for_progress();
            self.heal(fault, node);
        }
        shared.wait_for_progress();
    }

    fn inject(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        let other = (node + 1 + self.random_index(NODE_COUNT - 1)) % NODE_COUNT;
        let offset =
            self.random_index(2 * MAX_CLOCK_OFFSET_S as usize) as i64 - MAX_CLOCK_OFFSET_S as i64;
        match fault {
            Fault::Kill => process.kill9(),
            Fault::Pause => process.pause(),
            Fault::Stop => drop(process.stop()),
            // Requests to the isolated node may fail, but the majority makes progress.
            Fault::IsolateNode => self.network.split(&[node]),
            Fault::CutLink => self.network.cut(node, other),
            Fault::OneWayPartition => self.network.cut_one_way(node, other),
            Fault::FullDisk => {
                // Wait until all nodes are up, because a node exits if its disk is full during
                // startup.
                assert!(self.cluster.wait_healthy(), "another process took a node's port");
                self.shims[node].set_disk_full(true);
            }
            Fault::ClockSkew => self.shims[node].set_clock_offset(offset),
            _ => unreachable!("{fault:?} is a membership change"),
        }
    }

    fn heal(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        match fault {
            Fault::Kill | Fault::Stop => process.start(),
            Fault::Pause => process.resume(),
            Fault::FullDisk => self.shims[node].set_disk_full(false),
            Fault::ClockSkew => self.shims[node].set_clock_offset(0),
            _ => self.network.heal(),
        }
    }

    /// Starts to decommission, reweight, wipe or remove a node.
    fn start_membership_change(&mut self, fault: Fault, node: usize) {
        let weight = ["0.5", "1", "2", "4"][self.random_index(4)];
        let process = &self.cluster.nodes[node];
        match fault {
            Fault::Leave => {
                wait_until("the leave request is accepted", || {
                    let leave = process.http().try_send(Request::post("/v1/cluster/leave", ""));
                    leave.is_ok_and(|reply| reply.status == 202)
                });
            }
            Fault::ChangeWeight => {
                process.stop();
                process.set_args(&["--weight", weight]);
                process.start();
            }
            _ => process.kill9(),
        }
        if fault == Fault::WipeDisk {
            process.wipe_data();
            process.start();
        }
    }

    /// Completes a membership change, rejoins the node if it was removed, and waits for full
    /// replication.
    fn finish_membership_change(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        let name = &process.name;
        let other = self.cluster.client((node + 1) % NODE_COUNT);
        match fault {
            Fault::Leave => {
                wait_until("the node has left", || {
                    let reason = process.readiness_error().unwrap_or_default();
                    reason.contains("may be stopped")
                });
                process.stop();
            }
            Fault::Remove => wait_until("the node is removed", || {
                let remove = Request::delete(format!("/v1/cluster/members/{name}"));
                let reply = other.try_send(remove);
                reply.is_ok_and(|reply| reply.status == 202)
            }),
            _ => {}
        }
        if matches!(fault, Fault::Leave | Fault::Remove) {
            process.wipe_data();
            process.start();
        }
        self.wait_fully_replicated();
    }

    /// Waits until all nodes are up and all strict tables are fully replicated.
    fn wait_fully_replicated(&self) {
        assert!(self.cluster.wait_healthy(), "another process took a node's port");
        // Recovery can be slow on a busy machine, so time out only if the status stops changing.
        let mut seen_statuses = Vec::new();
        while seen_statuses.last() != Some(&json!([])) {
            let new_status = eventually("replication makes progress", || {
                let status = self.cluster.nodes[0].try_cluster_status()?["strict"]["says"].clone();
                if seen_statuses.contains(&status) { Err(status.to_string()) } else { Ok(status) }
            });
            seen_statuses.push(new_status);
        }
    }
}
