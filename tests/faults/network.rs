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

use super::isolation::{enable_loopback, run_command};
use crate::common::{Cluster, ClusterConfig, LaunchOptions};

/// Commands that must succeed in a scratch namespace for the network tests to run.
pub const NETWORK_PROBE_COMMANDS: &[&[&str]] = &[
    &["ip", "link", "add", "x", "type", "veth", "peer", "name", "y"],
    &["ip", "rule", "add", "from", "10.0.0.1", "to", "10.0.0.2", "blackhole"],
    &["unshare", "--net", "true"],
    &["nsenter", "--version"],
];

/// The port on which every node listens, each in its own namespace.
const NODE_PORT: u16 = 8101;

/// The virtual network of a test cluster.
pub struct TestNetwork {
    /// One process per node that keeps its namespace alive until the test process exits.
    namespace_holders: Vec<Child>,
    cut_links: BTreeSet<(usize, usize)>,
}

fn address(node: usize) -> String {
    format!("10.77.{}.2", node + 1)
}

impl TestNetwork {
    /// Creates a network namespace and a veth link for each node.
    pub fn new(nodes: usize) -> Self {
        enable_loopback();
        fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a namespace of our own");
        let namespace_holders = (0..nodes).map(TestNetwork::create_namespace).collect();
        TestNetwork { namespace_holders, cut_links: BTreeSet::new() }
    }

    fn create_namespace(node: usize) -> Child {
        // `cat` blocks on stdin, and so keeps the namespace alive until this process exits.
        let holder = Command::new("unshare")
            .args(["--net", "sh", "-c", "echo here; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawn unshare");
        let mut holder = holder;
        let mut ready_byte = [0];
        let stdout = holder.stdout.as_mut().expect("stdout is piped");
        std::io::Read::read_exact(stdout, &mut ready_byte).expect("the namespace is created");
        let pid = holder.id().to_string();
        let (router_interface, node_interface) = (format!("kf{node}"), "eth0");
        run_command(
            "ip",
            &[
                "link",
                "add",
                &router_interface,
                "type",
                "veth",
                "peer",
                "name",
                node_interface,
                "netns",
                &pid,
            ],
        );
        let gateway = format!("10.77.{}.1", node + 1);
        run_command("ip", &["addr", "add", &format!("{gateway}/30"), "dev", &router_interface]);
        run_command("ip", &["link", "set", &router_interface, "up"]);
        let ip_in_namespace = |args: &[&str]| {
            run_command("nsenter", &[&["--net", "--target", &pid, "ip"], args].concat());
        };
        ip_in_namespace(&["link", "set", "lo", "up"]);
        ip_in_namespace(&["addr", "add", &format!("{}/30", address(node)), "dev", node_interface]);
        ip_in_namespace(&["link", "set", node_interface, "up"]);
        ip_in_namespace(&["route", "add", "default", "via", &gateway]);
        holder
    }

    /// Returns a command prefix that runs a process in a node's network namespace.
    pub fn nsenter_command(&self, node: usize) -> Vec<String> {
        let pid = self.namespace_holders[node].id().to_string();
        ["nsenter", "--net", "--target", &pid].map(str::to_owned).into()
    }

    /// Prepares a cluster on this network without starting it. Its nodes have no authentication.
    pub fn prepare(&self, mut config: ClusterConfig) -> Cluster {
        config.toml += "\n[access]\nmode = \"off\"\n";
        let addresses =
            (0..self.namespace_holders.len()).map(|node| (address(node), NODE_PORT)).collect();
        let cluster = Cluster::prepare_at(addresses, config);
        for (index, node) in cluster.nodes.iter().enumerate() {
            node.set_launch(LaunchOptions {
                wrapper: self.nsenter_command(index),
                ..LaunchOptions::default()
            });
        }
        cluster
    }

    /// Drops all packets from one node to another.
    pub fn cut_one_way(&mut self, from: usize, to: usize) {
        if self.cut_links.insert((from, to)) {
            TestNetwork::blackhole_rule("add", from, to);
        }
    }

    /// Drops packets between two nodes in both directions.
    pub fn cut(&mut self, node: usize, peer: usize) {
        self.cut_one_way(node, peer);
        self.cut_one_way(peer, node);
    }

    /// Partitions the given nodes from all others.
    pub fn split(&mut self, side: &[usize]) {
        for &node in side {
            for peer in (0..self.namespace_holders.len()).filter(|peer| !side.contains(peer)) {
                self.cut(node, peer);
            }
        }
    }

    /// Restores all cut links.
    pub fn heal(&mut self) {
        for (from, to) in std::mem::take(&mut self.cut_links) {
            TestNetwork::blackhole_rule("del", from, to);
        }
    }

    fn blackhole_rule(action: &str, from: usize, to: usize) {
        run_command(
            "ip",
            &["rule", action, "from", &address(from), "to", &address(to), "blackhole"],
        );
    }
}

impl Drop for TestNetwork {
    fn drop(&mut self) {
        for holder in &mut self.namespace_holders {
            // Ignore errors: the process may have exited when its stdin closed.
            let _result = holder.kill();
            let _result = holder.wait();
        }
    }
}
