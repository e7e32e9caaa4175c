//! What goes wrong in `strict.rs`: one thing after the other, and with every node that comes or goes a
//! second one.

use std::thread;
use std::time::Duration;

use kinfold::clock::Dice;
use serde_json::json;

use super::network::Network;
use super::shim::Shim;
use super::strict::Shared;
use crate::common::{Cluster, Expect, Request, eventually, until};

pub const NODES: usize = 4;
/// How long a second fault lasts at most, in milliseconds: long enough for an election.
const SHORT_MS: u64 = 2_500;
/// The furthest that a clock jumps, in seconds.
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
    /// A node loses its disk.
    Replace,
    /// A node leaves, and comes back as a new one.
    Leave,
    /// A node is removed while it is dead, and comes back as a new one.
    Remove,
    /// A node gets another share of the data.
    Weigh,
}

/// What goes wrong before the clients take new items.
pub const CHAPTER: [Fault; 16] = {
    use Fault::{
        Alone, Clock, Cut, FullDisk, Kill, Leave, OneWay, Pause, Remove, Replace, Stop, Weigh,
    };
    [
        Kill, Pause, Replace, Alone, Stop, Leave, FullDisk, Cut, Clock, Remove, OneWay, Kill,
        Weigh, Pause, Alone, Cut,
    ]
};

/// Those that come as second ones.
const SECOND: [Fault; 4] = [Fault::Kill, Fault::Pause, Fault::Alone, Fault::OneWay];

/// Everything that can be done to the cluster.
pub struct Faults<'c> {
    pub cluster: &'c Cluster,
    network: Network,
    /// None where nodes cannot be lied to.
    shims: Vec<Shim>,
    pub dice: Dice,
}

impl<'c> Faults<'c> {
    /// Starts the nodes, and makes the table on which the clients work. It has three copies from the
    /// beginning.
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

    /// Breaks something, lets the clients get on as far as they can, and mends it.
    pub fn play(&mut self, shared: &Shared, fault: Fault) {
        use Fault::{Clock, FullDisk, Leave, Remove, Replace, Weigh};
        if matches!(fault, FullDisk | Clock) && self.shims.is_empty() {
            return;
        }
        let node = self.below(NODES);
        if matches!(fault, Replace | Leave | Remove | Weigh) {
            // Another copy may be the last one.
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
            // Whatever clients of the node that is alone are told, the others go on.
            Fault::Alone => self.network.split(&[node]),
            Fault::Cut => self.network.cut(node, other),
            Fault::OneWay => self.network.cut_one_way(node, other),
            Fault::FullDisk => {
                // A node that is just starting would end, and somebody would have to start it again.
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

    /// A node begins to go, or to be another one.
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

    /// It has gone where it should, and comes back.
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

    /// Waits until all nodes are there and strict tables have all their copies.
    fn wait_whole(&self) {
        assert!(self.cluster.settle(), "ports stay theirs");
        // A busy machine may take long. Only a cluster that says nothing new any more is stuck.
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
