//! Tests that nodes with a secret encrypt their traffic without configured certificates.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kinfold_client::Access;

use super::run_cli_ok;
use crate::common::wiretap::{TlsHandling, Wiretap};
use crate::common::{
    Cluster, ClusterConfig, HttpClient, Node, ResponseExt, item_url, wait_for_more, wait_until,
};

/// Prepares three tapped nodes with this access mode and, unless it is `off`, a secret.
pub fn prepare_cluster(mode: &str) -> (Cluster, Arc<Wiretap>) {
    let (cluster, wiretap) = Wiretap::prepare_cluster(3, ClusterConfig::default());
    run_cli_ok(cluster.dir(), &["access", "init"], &[]);
    let mut config = format!("[tables.notes]\n[access]\nmode = \"{mode}\"\n");
    if mode != "off" {
        config += &format!("secret_file = {:?}\n", cluster.dir().join("kinfold.secret"));
    }
    cluster.nodes.iter().for_each(|node| node.configure(&[], &config));
    (cluster, wiretap)
}

/// Starts the nodes, and gives their clients an access key.
pub fn start_with_key(cluster: &Cluster) {
    cluster.nodes.iter().for_each(Node::start);
    cluster.nodes.iter().for_each(Node::wait_ready);
    let create = "access create test --allow read,write,observe:* --secret-file kinfold.secret";
    let endpoint = [("KINFOLD_ENDPOINT", &*cluster.nodes[0].endpoint())];
    let key = run_cli_ok(cluster.dir(), &Vec::from_iter(create.split(' ')), &endpoint);
    let access = Access::default().with_key(&key).expect("an access key");
    for node in &cluster.nodes {
        node.set_client(HttpClient::with_access(&node.endpoint(), &access));
        wait_until("the key has arrived", || node.http().get("/v1/cluster").status == 200);
    }
    assert!(cluster.wait_healthy(), "another process took a node's port");
}

/// Writes `value` to all replicas through a node.
pub fn replicate(cluster: &Cluster, node: usize, value: &str) {
    let path = format!("{}?w=all", item_url("notes", format!("through-{node}")));
    cluster.client(node).put(&path, value.to_owned()).assert_status(204);
}

/// Waits until every node knows that its cluster rejects plaintext.
pub fn wait_until_plaintext_ends(cluster: &Cluster) {
    for node in &cluster.nodes {
        wait_until("the cluster needs release 0.9", || {
            node.try_cluster_status()
                .is_ok_and(|status| status["oldest_release"]["release"] == "0.9")
        });
    }
}

#[test]
fn only_nodes_without_a_secret_send_plaintext() {
    let (cluster, wiretap) = prepare_cluster("off");
    cluster.start_all();
    replicate(&cluster, 0, "diagnosis-4711");
    assert!(wiretap.has_seen("diagnosis-4711"));

    for mode in ["warn", "enforce"] {
        let (cluster, wiretap) = prepare_cluster(mode);
        start_with_key(&cluster);
        (0..3).for_each(|node| replicate(&cluster, node, "diagnosis-4711"));
        assert!(!wiretap.has_seen("diagnosis-4711"), "{mode}");
    }
}

#[test]
fn secret_authenticates_peers_that_do_not_trust_each_others_certificates() {
    let (cluster, wiretap) = Wiretap::prepare_cluster(2, ClusterConfig::default());
    let dir = cluster.dir();
    run_cli_ok(dir, &["access", "init"], &[]);
    for node in &cluster.nodes {
        run_cli_ok(dir, &["access", "certificates", "--dir", &node.name, "127.0.0.1"], &[]);
        let config = "[access]\nsecret_file = '../kinfold.secret'\nmode = 'enforce'\n\
                      [tls]\ncertificate = '127.0.0.1.pem'\nkey = '127.0.0.1.key'\nrequired = true\n";
        node.configure(&[], config);
        let access =
            Access::default().with_authorities(&dir.join(&node.name).join("authority.pem"));
        let endpoint = format!("https://{}", node.address());
        node.set_client(HttpClient::with_access(&endpoint, &access.expect("a CA")));
        node.start();
    }
    cluster.nodes.iter().for_each(Node::wait_ready);
    assert!(!wiretap.has_seen("kinfold-peer/1"), "a handshake was plaintext");
}

#[test]
fn dropped_connections_do_not_make_nodes_use_plaintext() {
    let (cluster, wiretap) = prepare_cluster("warn");
    wiretap.handle_tls(TlsHandling::Close);
    cluster.nodes.iter().for_each(Node::start);
    wait_until("the nodes have tried to connect", || {
        wiretap.has_seen("kinfold-peer/1") || wiretap.blocked_count.load(Ordering::Relaxed) >= 20
    });
    wiretap.handle_tls(TlsHandling::Relay);
    assert!(cluster.wait_healthy(), "another process took a node's port");
    assert!(!wiretap.has_seen("kinfold-peer/1"), "a handshake was plaintext");
}

#[test]
fn blocking_tls_does_not_make_restarted_nodes_use_plaintext() {
    let (cluster, wiretap) = prepare_cluster("enforce");
    start_with_key(&cluster);
    wait_until_plaintext_ends(&cluster);
    cluster.nodes.iter().for_each(|node| assert!(node.stop().success()));
    wiretap.handle_tls(TlsHandling::Reject);
    // A node with an empty disk does not know its cluster's rule, so the others must reject it.
    cluster.nodes[2].wipe_data();
    cluster.nodes.iter().for_each(Node::start);
    for node in &cluster.nodes[..2] {
        node.wait_for_log("TLS handshake with peer failed, not connecting");
    }
    cluster.nodes[2].wait_for_log("connected without TLS");
    wait_for_more(&wiretap.blocked_count, 20);
    for node in &cluster.nodes[..2] {
        assert!(!node.log_text().contains("falling back to plaintext"), "{}", node.name);
    }
    assert!(cluster.nodes[2].readiness_error().is_some());

    wiretap.handle_tls(TlsHandling::Relay);
    wait_until("the key has arrived", || cluster.client(2).get("/v1/cluster").status == 200);
    assert!(cluster.wait_healthy(), "another process took a node's port");
}
