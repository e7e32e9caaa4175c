//! Runs the stock example in each client language: 40 concurrent buyers compete for 10 units, and
//! exactly 10 must be sold, even while nodes are paused or killed.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use kinfold_client::Client;

use crate::common::http::runtime;
use crate::common::{
    Cluster, ClusterConfig, Node, ResponseExt, cancel_kill_on_exit, kill_on_exit, report_skipped,
};

#[allow(dead_code)]
#[path = "../../examples/stock/main.rs"]
mod example;

const PRODUCTS: [&str; 14] = [
    "lamp", "desk", "rug", "vase", "chair", "rack", "bed", "sofa", "clock", "mat", "bench",
    "stool", "jar", "pot",
];

fn endpoints(cluster: &Cluster) -> String {
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    endpoints.join(",")
}

/// Calls `sell` for each product. One node is paused during some of the calls, and another is down
/// during the last ones.
fn sell_all(cluster: &Cluster, mut sell: impl FnMut(&'static str) -> String) {
    for (number, product) in PRODUCTS.into_iter().enumerate() {
        match number {
            2 => cluster.nodes[1].pause(),
            7 => cluster.nodes[1].resume(),
            9 => cluster.nodes[0].kill9(),
            _ => {}
        }
        assert_eq!(sell(product), format!("{product}: 10 sold, 0 left"));
    }
    cluster.restart(0);
}

/// Runs an example if `probe` succeeds, and reports a skip otherwise. Each client's `check` script
/// installs the dependencies.
fn run_example_if_available(cluster: &Cluster, probe: &mut Command, command: &mut Command) {
    match probe.output() {
        Ok(output) if output.status.success() => run_example(cluster, command),
        probe_result => report_skipped(&format!("{command:?}: {probe_result:?}")),
    }
}

/// Runs an example that prints one result line per product, and checks each line.
fn run_example(cluster: &Cluster, command: &mut Command) {
    command
        .args(PRODUCTS)
        .env("KINFOLD_ENDPOINT", endpoints(cluster))
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut child = command.spawn().expect("spawn process");
    kill_on_exit(&child);
    let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
    sell_all(cluster, |_| match lines.next() {
        Some(line) => line.expect("text"),
        None => panic!("{command:?} ended early"),
    });
    cancel_kill_on_exit(&child);
    assert!(child.wait().expect("wait for process").success());
}

#[test]
fn stock_example_never_oversells_in_any_language() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    let settings = r#"{"consistency":"strict","reconciler":"counter"}"#;
    cluster.client(0).put("/v1/tables/stock", settings).assert_status(201);

    let client = Client::new(&endpoints(&cluster)).expect("a client");
    sell_all(&cluster, |product| {
        let sold = runtime().block_on(example::sell(&client, product));
        sold.expect("sold")
    });

    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let python = || {
        let mut python = Command::new("python3");
        python.env("PYTHONPATH", root.join("clients/python/src"));
        python
    };
    run_example_if_available(
        &cluster,
        python().args(["-c", "import kinfold"]),
        python().arg(root.join("examples/stock/stock.py")),
    );
    let node = || {
        let mut node = Command::new("node");
        node.args(["--import", "tsx"]).current_dir(root.join("clients/typescript"));
        node
    };
    run_example_if_available(
        &cluster,
        node().args(["--eval", "0"]),
        node().arg(root.join("examples/stock/stock.ts")),
    );
}
