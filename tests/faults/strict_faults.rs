//! Fault injection for the strict-table linearizability test. Faults run one at a time, except that
//! each membership change is combined with a second fault.

use std::thread;
use std::time::Duration;

use kinfold::clock::Dice;
use serde_json::json;

use super::network::Network;
use super::shim::Shim;
use super::strict::Shared;
use crate::common::{Cluster, Expect, Request, eventually, until};

pub const NODES: usize = 4;
/// Maximum duration of a fault that overlaps a membership change. Long enough for a leader
/// election.
const SHORT_MS: u64 = 2_500;
const FURTHEST_S: u64 = 2 * 3_600;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    Kill,
    Pause,
    Stop,
    Alone,
    Cut,
    OneWay,
    FullDisk,
    Clock,
    /// A node restarts with an empty data directory.
    Replace,
    /// A node is decommissioned, then rejoins with an empty data directory.
    Leave,
    /// A node is killed and removed from the cluster, then rejoins with an empty data directory.
    Remove,
    /// A node restarts with a different weight, which triggers rebalancing.
    Weigh,
}

/// The faults injected in each round, in order.
pub const CHAPTER: [Fault; 16] = {
    use Fault::{
        Alone, Clock, Cut, FullDisk, Kill, Leave, OneWay, Pause, Remove, Replace, Stop, Weigh,
    };
    [
        Kill, Pause, Replace, Alone, Stop, Leave, FullDisk, Cut, Clock, Remove, OneWay, Kill,
        Weigh, Pause, Alone, Cut,
    ]
};

/// Faults that may be injected during a membership change.
const SECOND: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Alone, Fault::OneWay];

/// Injects faults and membership changes into a cluster.
pub struct Faults<'c> {
    pub cluster: &'c Cluster,
    network: Network,
    /// One fault shim per node. Empty if the shim cannot be built on this machine.
    shims: Vec<Shim>,
    pub dice: Dice,
}

impl<'c> Faults<'c> {
    /// Starts the nodes, creates the strict table and waits until it has three replicas.
    pub fn new(cluster: &'c Cluster, network: Network, shims: Vec<Shim>, seed: u64) -> Self {
        cluster.start_all();
        let table = r#"{"consistency":"strict"}"#;
        cluster.at(0).put("/v1/tables/stock", table).is(201);
        let faults = Faults { cluster, network, shims, dice: Dice::from_seed(seed) };
        faults.wait_whole();
        faults
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.dice.next_u64() % bound as u64) as usize
    }

    /// Injects a fault, lets the clients run, and heals it.
    pub fn play(&mut self, shared: &Shared, fault: Fault) {
        use Fault::{Clock, FullDisk, Leave, Remove, Replace, Weigh};
        if matches!(fault, FullDisk | Clock) && self.shims.is_empty() {
            return;
        }
        let node = self.below(NODES);
        if matches!(fault, Replace | Leave | Remove | Weigh) {
            // Wait for full replication first, so that the change cannot destroy the last replica.
            self.wait_whole();
            let second = SECOND[self.below(SECOND.len())];
            let other = (node + 1 + self.below(NODES - 1)) % NODES;
            println!("{fault:?} at node {node}, {second:?} at node {other}");
            self.send_off(fault, node);
            self.begin(second, other);
            thread::sleep(Duration::from_millis(self.below(SHORT_MS as usize) as u64));
            self.end(second, other);
            self.take_in(fault, node);
        } else {
            println!("{fault:?} at node {node}");
            self.begin(fault, node);
            shared.get_on();
            self.end(fault, node);
        }
        shared.get_on();
    }

    fn begin(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        let other = (node + 1 + self.below(NODES - 1)) % NODES;
        let offset = self.below(2 * FURTHEST_S as usize) as i64 - FURTHEST_S as i64;
        match fault {
            Fault::Kill => process.kill9(),
            Fault::Pause => process.pause(),
            Fault::Stop => drop(process.stop()),
            // Requests to the isolated node may fail, but the majority makes progress.
            Fault::Alone => self.network.split(&[node]),
            Fault::Cut => self.network.cut(node, other),
            Fault::OneWay => self.network.cut_one_way(node, other),
            Fault::FullDisk => {
                // Wait until all nodes are up, because a node exits if its disk is full during
                // startup.
                assert!(self.cluster.settle(), "ports stay theirs");
                self.shims[node].no_space(true);
            }
            Fault::Clock => self.shims[node].clock_off_by(offset),
            _ => unreachable!("{fault:?} is a move"),
        }
    }

    fn end(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        match fault {
            Fault::Kill | Fault::Stop => process.start(),
            Fault::Pause => process.resume(),
            Fault::FullDisk => self.shims[node].no_space(false),
            Fault::Clock => self.shims[node].clock_off_by(0),
            _ => self.network.heal(),
        }
    }

    /// Starts to decommission, reweight, wipe or remove a node.
    fn send_off(&mut self, fault: Fault, node: usize) {
        let weight = ["0.5", "1", "2", "4"][self.below(4)];
        let process = &self.cluster.nodes[node];
        match fault {
            Fault::Leave => {
                until("it is asked to leave", || {
                    let leave = process.http().try_send(Request::post("/v1/cluster/leave", ""));
                    leave.is_ok_and(|reply| reply.status == 202)
                });
            }
            Fault::Weigh => {
                process.stop();
                process.set_args(&["--weight", weight]);
                process.start();
            }
            _ => process.kill9(),
        }
        if fault == Fault::Replace {
            process.forget();
            process.start();
        }
    }

    /// Completes a membership change, rejoins the node if it was removed, and waits for full
    /// replication.
    fn take_in(&mut self, fault: Fault, node: usize) {
        let process = &self.cluster.nodes[node];
        let name = &process.name;
        let other = self.cluster.at((node + 1) % NODES);
        match fault {
            Fault::Leave => {
                until("it has left", || {
                    let why = process.not_ready().unwrap_or_default();
                    why.contains("may be stopped")
                });
                process.stop();
            }
            Fault::Remove => until("it is removed", || {
                let remove = Request::delete(format!("/v1/cluster/members/{name}"));
                let reply = other.try_send(remove);
                reply.is_ok_and(|reply| reply.status == 202)
            }),
            _ => {}
        }
        if matches!(fault, Fault::Leave | Fault::Remove) {
            process.forget();
            process.start();
        }
        self.wait_whole();
    }

    /// Waits until all nodes are up and all strict tables are fully replicated.
    fn wait_whole(&self) {
        assert!(self.cluster.settle(), "ports stay theirs");
        // Recovery can be slow on a busy machine, so time out only if the status stops changing.
        let mut said = Vec::new();
        while said.last() != Some(&json!([])) {
            let news = eventually("strict tables lack less", || {
                let says = self.cluster.nodes[0].try_view()?["strict"]["says"].clone();
                match said.contains(&says) {
                    true => Err(says.to_string()),
                    false => Ok(says),
                }
            });
            said.push(news);
        }
    }
}
