//! A real network that tests can partition. Each node has its own network namespace, and the test
//! process runs on the router between them.
//!
//! ```text
//! this process ── router ─┬─ 10.77.1.1/30 ── 10.77.1.2  node a
//!                         ├─ 10.77.2.1/30 ── 10.77.2.2  node b
//!                         └─ …
//! ```
//!
//! Cutting a link silently drops packets in one direction, with immediate effect. Clients run on
//! the router, so they can always reach every node. Cuts are blackhole policy routes, so no
//! firewall is needed. The network disappears with the process, which must run in private
//! namespaces; see [`super::isolation`].

use std::collections::BTreeSet;
use std::fs;
use std::process::{Child, Command, Stdio};

use super::isolation::{loopback, run};
use crate::common::{Cluster, Launch, Plan};

/// Commands that must succeed in a scratch namespace for the network tests to run.
pub const NEEDS: &[&[&str]] = &[
    &["ip", "link", "add", "x", "type", "veth", "peer", "name", "y"],
    &["ip", "rule", "add", "from", "10.0.0.1", "to", "10.0.0.2", "blackhole"],
    &["unshare", "--net", "true"],
    &["nsenter", "--version"],
];

/// The port on which every node listens, each in its own namespace.
const PORT: u16 = 8101;

/// The virtual network of a test cluster.
pub struct Network {
    /// One process per node that keeps its namespace alive until the test process exits.
    holders: Vec<Child>,
    cut: BTreeSet<(usize, usize)>,
}

fn address(node: usize) -> String {
    format!("10.77.{}.2", node + 1)
}

impl Network {
    /// Creates a network namespace and a veth link for each node.
    pub fn new(nodes: usize) -> Self {
        loopback();
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a namespace of our own");
        let holders = (0..nodes).map(Network::lay).collect();
        Network { holders, cut: BTreeSet::new() }
    }

    fn lay(node: usize) -> Child {
        // `cat` blocks on stdin, and so keeps the namespace alive until this process exits.
        let holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo here; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("it was tried");
        let mut holder = holder;
        let mut first = [0];
        let out = holder.stdout.as_mut().expect("it was asked for");
        std::io::Read::read_exact(out, &mut first).expect("it is in its namespace");
        let pid = holder.id().to_string();
        let (near, far) = (format!("kf{node}"), "eth0");
        run("ip", &["link", "add", &near, "type", "veth", "peer", "name", far, "netns", &pid]);
        let gateway = format!("10.77.{}.1", node + 1);
        run("ip", &["addr", "add", &format!("{gateway}/30"), "dev", &near]);
        run("ip", &["link", "set", &near, "up"]);
        let there = |args: &[&str]| {
            run("nsenter", &[&["--net", "--target", &pid, "ip"], args].concat());
        };
        there(&["link", "set", "lo", "up"]);
        there(&["addr", "add", &format!("{}/30", address(node)), "dev", far]);
        there(&["link", "set", far, "up"]);
        there(&["route", "add", "default", "via", &gateway]);
        holder
    }

    /// Returns a command prefix that runs a process in a node's network namespace.
    pub fn under(&self, node: usize) -> Vec<String> {
        let pid = self.holders[node].id().to_string();
        ["nsenter", "--net", "--target", &pid].map(str::to_owned).into()
    }

    /// Prepares a cluster on this network without starting it.
    pub fn prepare(&self, plan: Plan) -> Cluster {
        let places = (0..self.holders.len()).map(|node| (address(node), PORT)).collect();
        let cluster = Cluster::prepare_at(places, plan);
        for (index, node) in cluster.nodes.iter().enumerate() {
            node.set_launch(Launch { under: self.under(index), ..Launch::default() });
        }
        cluster
    }

    /// Drops all packets from one node to another.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        if self.cut.insert((from, to)) {
            Network::rule("add", from, to);
        }
    }

    /// Drops packets between two nodes in both directions.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Partitions the given nodes from all others.
    pub fn split(&mut self, side: &[usize]) {
        for &one in side {
            for other in (0..self.holders.len()).filter(|other| !side.contains(other)) {
                self.cut(one, other);
            }
        }
    }

    /// Restores all cut links.
    pub fn heal(&mut self) {
        for (from, to) in std::mem::take(&mut self.cut) {
            Network::rule("del", from, to);
        }
    }

    fn rule(what: &str, from: usize, to: usize) {
        run("ip", &["rule", what, "from", &address(from), "to", &address(to), "blackhole"]);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            // Ignore errors: the process may have exited when its stdin closed.
            let _ended = holder.kill();
            let _ended = holder.wait();
        }
    }
}
