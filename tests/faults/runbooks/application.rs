//! An application that creates its tables through the API, and remembers what it has written.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::operator::running_nodes;
use crate::common::{
    Cluster, Node, Reply, Request, ResponseExt, StopOnDrop, concurrently, eventually, item_url,
};
use crate::faults::stored_keys::{stored_keys, unique_key};

/// Items per table in a batch, enough to reach nearly every partition.
const BATCH_ITEMS: usize = 40;
/// Connections that write a batch. With one per item, the TLS handshakes of a debug build would stall the
/// node on a busy machine, until its peers disconnect.
const CONNECTIONS: usize = 8;
/// Pause between background writes, which leaves the CPU to the nodes.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

pub const EVENTUAL_TABLE: &str = "baskets";
pub const STRICT_TABLE: &str = "orders";
pub const TABLES: [&str; 2] = [EVENTUAL_TABLE, STRICT_TABLE];

/// An item that is written once.
#[derive(Debug)]
pub struct Item {
    table: &'static str,
    key: String,
}

impl Item {
    fn new(table: &'static str) -> Self {
        Item { table, key: unique_key() }
    }

    fn url(&self) -> String {
        format!("{}?timeout_ms=20000", item_url(self.table, &self.key))
    }

    fn value(&self) -> String {
        format!(r#"{{"{}":1}}"#, self.key)
    }

    /// Asserts that a read returns the item. `query` is appended to the query string.
    #[track_caller]
    pub fn assert_readable(&self, node: &Node, query: &str) {
        let response = node.http().get(&format!("{}{query}", self.url()));
        assert_eq!(response.text(), self.value(), "{self:?} on node {}", node.name);
    }
}

/// Creates an eventual table with replication factor `n`, and a strict table.
pub fn create_tables(node: &Node, n: usize) {
    let eventual = format!(r#"{{"reconciler":"cart-union","n":{n}}}"#);
    let strict = r#"{"consistency":"strict"}"#.to_owned();
    for (table, settings) in TABLES.into_iter().zip([eventual, strict]) {
        node.http().put(&format!("/v1/tables/{table}"), settings).assert_status(201);
    }
}

/// Writes a batch of items to each table. Every write must succeed.
pub fn write_items(node: &Node, tables: &[&'static str]) -> Vec<Item> {
    let tables = tables.iter().flat_map(|table| [*table; BATCH_ITEMS]);
    let items: Vec<Item> = tables.map(Item::new).collect();
    // Write concurrently, so that the cluster gets little time to catch up between two steps.
    concurrently(items.chunks(items.len().div_ceil(CONNECTIONS)), |items| {
        for item in items {
            put_item(node, item).assert_status(204);
        }
    });
    items
}

/// Writes an item. Repeats the write only if the node has rejected it unread because its process had
/// stalled, which depends on the load of the test machine.
fn put_item(node: &Node, item: &Item) -> Reply {
    eventually("the node has not stalled", || {
        let reply = node.http().put(&item.url(), item.value());
        let has_stalled =
            reply.status == 503 && reply.text().contains("while this node was paused");
        if has_stalled { Err(reply.problem().detail) } else { Ok(reply) }
    })
}

/// Writes through all ready nodes while `procedure` runs, and returns the acknowledged items.
pub fn write_during(cluster: &Cluster, procedure: impl FnOnce()) -> Vec<Item> {
    let stop = AtomicBool::new(false);
    let write_until_stopped = |table| {
        let mut items = Vec::new();
        for node in cluster.nodes.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
            thread::sleep(WRITE_INTERVAL);
            if node.is_started() && node.readiness_error().is_none() {
                let item = Item::new(table);
                let result = node.http().try_send(Request::put(item.url(), item.value()));
                items.extend(result.is_ok_and(|response| response.status == 204).then_some(item));
            }
        }
        assert!(!items.is_empty(), "{table} accepted no write");
        items
    };
    thread::scope(|scope| {
        let stop_writers = StopOnDrop(&stop);
        let writers = TABLES.map(|table| scope.spawn(move || write_until_stopped(table)));
        procedure();
        drop(stop_writers);
        writers.into_iter().flat_map(|writer| writer.join().expect("a writer")).collect()
    })
}

/// Fails if an item is on the disks of fewer than `replicas` running nodes.
fn check_replicated(cluster: &Cluster, items: &[Item], replicas: usize) -> Result<(), String> {
    let disks: Vec<_> = running_nodes(cluster).map(|node| (node, stored_keys(node))).collect();
    let holders = |item: &Item| -> Vec<&str> {
        let holding = disks.iter().filter(|(_, keys)| keys.contains(&item.key));
        holding.map(|(node, _)| node.name.as_str()).collect()
    };
    let lacking: Vec<&Item> = items.iter().filter(|item| holders(item).len() < replicas).collect();
    let Some(example) = lacking.first() else { return Ok(()) };
    Err(format!(
        "{} of {} items have fewer than {replicas} replicas; {example:?} is on {:?}",
        lacking.len(),
        items.len(),
        holders(example)
    ))
}

/// Waits until new items have reached the replicas that were not part of the write quorum.
#[track_caller]
pub fn wait_replicated(cluster: &Cluster, items: &[Item], replicas: usize) {
    eventually("the items are replicated", || check_replicated(cluster, items, replicas));
}

/// Asserts that each item is on `replicas` disks right now.
#[track_caller]
pub fn assert_replicated(cluster: &Cluster, items: &[Item], replicas: usize) {
    assert_eq!(check_replicated(cluster, items, replicas), Ok(()));
}

/// Asserts that no item is lost. Reads repair replicas, so this must be a test's last step.
pub fn assert_none_lost(cluster: &Cluster, items: &[Item]) {
    // A write that only fallback nodes have stored is invisible until they hand it off.
    cluster.wait_no_hints();
    let nodes: Vec<&Node> = running_nodes(cluster).collect();
    concurrently(items.chunks(BATCH_ITEMS).zip(nodes.iter().cycle()), |(batch, node)| {
        for item in batch {
            item.assert_readable(node, if item.table == STRICT_TABLE { "" } else { "&r=all" });
        }
    });
}
