//! An operator who deploys the Kubernetes manifest's settings, and sees only `/readyz` and the
//! cluster status.

use std::time::Duration;

use kinfold_client::Access;
use serde_json::{Value, json};

use super::manifest;
use crate::common::{
    Cluster, ClusterConfig, HttpClient, LaunchOptions, Node, ResponseExt, TEST_PARTITIONS,
    cli_command, eventually, output_of, wait_until,
};
use crate::faults::latency::start_proxy;

/// One-way delay between nodes, as between availability zones.
const LATENCY: Duration = Duration::from_millis(5);
/// Number of pods that the manifest starts. All of them are seeds.
pub const INITIAL_NODES: usize = 3;
const SECRET_FILE: &str = "kinfold.secret";
const CA_FILE: &str = "certificates/authority.pem";

/// Prepares `count` machines, of which [`Operator::deploy`] starts the first three.
pub fn machines(count: usize) -> Cluster {
    Cluster::prepare(count, ClusterConfig::default())
}

/// Runs the steps of the manual's procedures. Nodes are identified by their index in the cluster.
pub struct Operator<'c> {
    cluster: &'c Cluster,
    /// The address at which peers reach each node, with latency.
    addresses: Vec<String>,
    /// The seeds for nodes that start from now on.
    pub seeds: [usize; INITIAL_NODES],
}

impl<'c> Operator<'c> {
    /// Starts the initial nodes in parallel, and creates an access key for all clients.
    pub fn deploy(cluster: &'c Cluster) -> Self {
        let addresses = cluster.nodes.iter().map(|node| start_proxy(node.address(), LATENCY));
        let operator = Operator { cluster, addresses: addresses.collect(), seeds: [0, 1, 2] };
        operator.run_cli(&format!("access init {SECRET_FILE}"));
        operator.run_cli("access certificates 127.0.0.1");
        let access =
            Access::default().with_authorities(&cluster.dir().join(CA_FILE)).expect("a CA");
        operator.connect_with(&access);
        (0..INITIAL_NODES).for_each(|index| operator.start(index));
        cluster.nodes[..INITIAL_NODES].iter().for_each(Node::wait_ready);

        let key = operator.run_cli(&format!(
            "access create admin --allow read,write,define,operate,observe,grant:* \
             --secret-file {SECRET_FILE}"
        ));
        operator.connect_with(&access.with_key(&key).expect("an access key"));
        (0..INITIAL_NODES).for_each(|index| operator.wait_healthy(index));
        operator
    }

    fn connect_with(&self, access: &Access) {
        for node in &self.cluster.nodes {
            node.set_client(HttpClient::with_access(&tls_endpoint(node), access));
        }
    }

    /// Runs a command against the first node, and returns its output.
    fn run_cli(&self, arguments: &str) -> String {
        let mut command = cli_command(&tls_endpoint(&self.cluster.nodes[0]), &["--ca", CA_FILE]);
        command.args(arguments.split(' ')).current_dir(self.cluster.dir());
        output_of(&mut command).assert_exit_code(0).text()
    }

    /// Starts a node without waiting for it.
    pub fn start(&self, index: usize) {
        let node = &self.cluster.nodes[index];
        let mut config = manifest::config();
        let mut set = |section: &str, key: &str, value: toml::Value| {
            let section = config.entry(section).or_insert(toml::Table::new().into());
            section.as_table_mut().expect("a section").insert(key.to_owned(), value);
        };
        for (section, key, file) in [
            ("access", "secret_file", SECRET_FILE),
            ("tls", "certificate", "certificates/127.0.0.1.pem"),
            ("tls", "key", "certificates/127.0.0.1.key"),
            ("tls", "authorities", CA_FILE),
        ] {
            set(section, key, self.cluster.dir().join(file).display().to_string().into());
        }
        set("node", "data_dir", node.data_dir().display().to_string().into());
        set("node", "listen", node.address().into());
        set("cluster", "partitions", TEST_PARTITIONS.into());
        // Periodic anti-entropy would repair what a procedure skipped.
        set("cluster", "exchange_interval", "1day".into());
        node.write_config(&config.to_string());

        let seeds = self.seeds.map(|seed| self.addresses[seed].clone());
        let env = manifest::environment(&node.name, &self.addresses[index], &seeds);
        node.set_launch(LaunchOptions { env, ..LaunchOptions::default() });
        node.start();
    }

    /// Waits until the running nodes are ready, and the status on `observer` lists exactly those
    /// nodes and shows no problem.
    #[track_caller]
    pub fn wait_healthy(&self, observer: usize) {
        let running: Vec<&Node> = running_nodes(self.cluster).collect();
        running.iter().for_each(|node| node.wait_ready());
        eventually("the status is healthy", || {
            let status = self.cluster.nodes[observer].try_cluster_status()?;
            if is_healthy(&status, running.len()) { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Removes a dead node through `observer`, as soon as the cluster allows it.
    pub fn remove(&self, index: usize, observer: usize) {
        self.cluster.wait_for_peer_status(observer, index, false);
        let path = format!("/v1/cluster/members/{}", self.cluster.nodes[index].name);
        self.cluster.client(observer).delete(&path).assert_status(202);
    }

    /// Decommissions a node, and deletes it as soon as `observer` no longer lists it.
    pub fn decommission(&self, index: usize, observer: usize) {
        let node = &self.cluster.nodes[index];
        node.http().post("/v1/cluster/leave", "").assert_status(202);
        wait_until("the node has left", || {
            !self.cluster.nodes[observer].members().contains(&node.name)
        });
        node.kill9();
        node.wipe_data();
    }

    /// Changes a table's replication factor through the first node.
    pub fn set_n(&self, table: &str, n: usize) {
        let path = format!("/v1/tables/{table}");
        self.cluster.client(0).patch(&path, json!({"n": n}).to_string()).assert_status(200);
    }
}

fn tls_endpoint(node: &Node) -> String {
    format!("https://{}", node.address())
}

/// Returns the nodes that have been started and not stopped.
pub fn running_nodes(cluster: &Cluster) -> impl Iterator<Item = &Node> {
    cluster.nodes.iter().filter(|node| node.is_started())
}

fn is_healthy(status: &Value, member_count: usize) -> bool {
    let is_empty = |list: &Value| list.as_array().is_none_or(Vec::is_empty);
    let is_up = |member: &Value| member["status"] == "up" && member["up"] == true;
    status["members"].as_array().is_some_and(|members| {
        members.len() == member_count
            && members.iter().all(|member| is_up(member) && member["hints"] == 0)
    }) && status["layout_version"] == status["layout_read"]
        && status["under_replicated"] == 0
        && status["strays"] == 0
        && is_empty(&status["transfers"])
        && is_empty(&status["strict"]["says"])
}
