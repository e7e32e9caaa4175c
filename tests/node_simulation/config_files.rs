//! Draws the config files of a cluster, and starts its nodes from them.
//!
//! A file is handled as JSON, so that its settings can be compared with the API's responses.

use serde_json::{Value, json};

use crate::site::Site;

const FILE_NAME: &str = "kinfold.toml";
/// The tables that every file declares.
pub const DECLARED_TABLES: [&str; 2] = ["declared-a", "declared-b"];
/// Maximum delay between the starts of two nodes.
const MAX_START_DELAY_MS: u64 = 700;

/// Starts `size` new nodes in a random order, and waits until they are ready. The site's first node
/// is the first seed. The files of the others may be outdated.
pub async fn bootstrap(site: &Site, size: usize) {
    let cluster = &site.cluster;
    let mut nodes = Vec::from_iter((0..size).map(|_| cluster.add_host()));
    let seeds = Vec::from_iter(nodes.iter().take(3).map(|&node| cluster.address(node)));
    let template = json!({
        "node": {"seeds": seeds},
        "cluster": {
            "partitions": site.choose(&[2, 4, 4, 8]),
            "replicas": size.min(3),
            "reap_after": site.choose(&["10s", "15s"]),
            "exchange_interval": site.choose(&["2s", "5s", "10s"]),
        },
        "tables": draw_tables(site),
    });
    while !nodes.is_empty() {
        let node = nodes.remove(cluster.random(nodes.len() as u64) as usize);
        start_node(site, node, template.clone());
        site.sleep_up_to_ms(MAX_START_DELAY_MS).await;
    }
    for node in site.nodes() {
        cluster.wait_until_ready(node).await;
    }
}

/// Starts `size` new nodes with the same tables, and waits until the cluster is healthy.
pub async fn bootstrap_with(site: &Site, size: usize, reap_after: &str, tables: Value) {
    let nodes = Vec::from_iter((0..size).map(|_| site.cluster.add_host()));
    let seeds = Vec::from_iter(nodes.iter().map(|&node| site.cluster.address(node)));
    let file = json!({
        "node": {"seeds": seeds},
        "cluster": {"partitions": 8, "reap_after": reap_after, "exchange_interval": "2s"},
        "tables": tables,
    });
    nodes.into_iter().for_each(|node| start_from(site, node, file.clone()));
    site.wait_until_healthy(|_| ()).await;
}

/// Starts a new node from a copy of `file`. Half of the copies have other table settings.
pub fn start_node(site: &Site, node: usize, mut file: Value) {
    if site.one_in(2) {
        file["tables"] = draw_tables(site);
    }
    start_from(site, node, file);
}

/// Starts a new node from a copy of `file`.
pub fn start_from(site: &Site, node: usize, mut file: Value) {
    file["node"]["name"] = json!(format!("n{node}"));
    file["node"]["listen"] = json!(site.cluster.address(node));
    file["node"]["data_dir"] = json!(site.cluster.data_dir(node));
    write(site, node, &file);
    site.cluster.start(node);
    site.add_node(node);
}

fn draw_tables(site: &Site) -> Value {
    let draw_section = || {
        let settings = [
            ("w", json!(site.choose(&[1, 2, 3]))),
            ("reconciler", json!(site.choose(&["lww", "cart-union"]))),
            ("expire_after", json!(site.choose(&["1h", "2h"]))),
            ("max_siblings", json!(site.choose(&[50, 150]))),
            ("max_actors", json!(site.choose(&[10, 30]))),
        ];
        Value::from_iter(settings.into_iter().filter(|_| site.one_in(2)))
    };
    Value::from_iter(DECLARED_TABLES.map(|table| (table, draw_section())))
}

/// Reads a node's file.
pub fn read(site: &Site, node: usize) -> Value {
    let text = std::fs::read_to_string(site.cluster.dir(node).join(FILE_NAME));
    toml::from_str(&text.expect("the node has a config file")).expect("the file is TOML")
}

/// Replaces a node's file, without reloading it.
pub fn write(site: &Site, node: usize, file: &Value) {
    site.cluster.trace(format_args!("config file of {node}: {file}"));
    let text = toml::to_string(file).expect("the file has no nulls");
    site.cluster.write_file(node, FILE_NAME, text.as_bytes());
}
