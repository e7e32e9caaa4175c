//! Creates, updates and drops tables and uploads modules in a mixed-version cluster.
//!
//! Checks that a change accepted by any node reaches all others, whatever their release, before
//! [`ExpectedCatalog::change_tables_on`] returns; that a new table serves reads and writes on every
//! node; and that every node merges with an uploaded module.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{Cluster, Expect, eventually, item};

/// A table defined in the config files and later changed through the API. Restarting with the old
/// file must not revert the change.
pub const TABLES: &str = "
[tables.changing]
max_siblings = 50
";
const CHANGING: &str = "changing";

/// A test module that concatenates siblings by default.
const MODULE: &str = "reconcilers/prebuilt/test/misbehave.wasm";

/// A long timeout, because a debug build is slow to compile and check a module on every node.
const PATIENT: &str = "timeout_ms=60000";

/// The tables and modules that every node is expected to have.
pub struct Catalog {
    tables: BTreeMap<String, Value>,
    changes: usize,
    /// Names of the uploaded modules. Each is the reconciler of a table with the same name.
    modules: Vec<String>,
}

impl Catalog {
    /// Reads the initial tables, as defined by the config files, from the cluster.
    pub fn of(cluster: &Cluster) -> Self {
        let tables = cluster.at(0).get("/v1/tables").is(200).document();
        let tables = tables["tables"].as_array().expect("tables").iter();
        let named = |table: &Value| {
            let name = table["name"].as_str().expect("a name").to_owned();
            (name, table.clone())
        };
        Catalog { tables: tables.map(named).collect(), changes: 0, modules: Vec::new() }
    }

    fn put(&mut self, cluster: &Cluster, node: usize, name: &str, definition: Value) {
        let path = format!("/v1/tables/{name}?{PATIENT}");
        let status = if self.tables.contains_key(name) { 200 } else { 201 };
        let reply = cluster.at(node).put(&path, definition.to_string());
        reply.is(status);
        self.tables.insert(name.to_owned(), definition);
    }

    /// Through one node, creates a table, updates another and drops the previously created one.
    /// Then checks all nodes.
    #[track_caller]
    pub fn change_at(&mut self, cluster: &Cluster, node: usize) {
        self.changes += 1;
        let count = self.changes;
        let made = format!("made-{count}");
        let definition = json!({"reconciler": "cart-union", "max_siblings": 20 + count});
        self.put(cluster, node, &made, definition);
        self.put(cluster, node, CHANGING, json!({"max_siblings": 50 + count}));
        let before = format!("made-{}", count - 1);
        if self.tables.remove(&before).is_some() {
            let path = format!("/v1/tables/{before}?confirm={before}&{PATIENT}");
            cluster.at(node).delete(&path).is(204);
        }
        self.wait_seen(cluster);

        for (turn, by) in cluster.nodes.iter().enumerate() {
            let path = item(&made, format!("k{turn}"));
            by.http().put(&path, r#"{"apple":1}"#).is(204);
            by.http().put(&path, r#"{"pear":2}"#).is(204);
            for node in &cluster.nodes {
                let both = node.http().get(&path).is(200).document();
                assert_eq!(both, json!({"apple": 1, "pear": 2}), "node {}", node.name);
            }
        }
    }

    /// Uploads a module through one node and creates a table that uses it.
    #[track_caller]
    pub fn upload_at(&mut self, cluster: &Cluster, node: usize) {
        let name = format!("module-{}", self.modules.len());
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(MODULE);
        let path = format!("/v1/reconcilers/{name}?accept=unlawful&{PATIENT}");
        let module = fs::read(file).expect("a module");
        cluster.at(node).put(&path, module).is(201);
        self.put(cluster, node, &name, json!({"reconciler": name}));
        self.wait_seen(cluster);
        for _ in 0..2 {
            cluster.at(node).put(&item(&name, "k"), "x").is(204);
        }
        self.modules.push(name);
        self.wait_folded(cluster);
    }

    /// Waits until every node merges with every uploaded module.
    #[track_caller]
    pub fn wait_folded(&self, cluster: &Cluster) {
        for (node, name) in
            cluster.nodes.iter().flat_map(|node| self.modules.iter().map(move |name| (node, name)))
        {
            eventually(&format!("node {} folds with {name}", node.name), || {
                let reply = node.http().get(&item(name, "k"));
                match (reply.status.as_u16(), &reply.body[..]) {
                    (200, b"xx") => Ok(()),
                    (status, _) => Err(format!("{status}: {}", reply.text())),
                }
            });
        }
    }

    /// Waits until every node has exactly the expected tables and definitions.
    #[track_caller]
    pub fn wait_seen(&self, cluster: &Cluster) {
        for node in &cluster.nodes {
            eventually(&format!("node {} sees all changes", node.name), || {
                let shown = node.http().get("/v1/tables").is(200).document();
                let shown = shown["tables"].as_array().expect("tables");
                let names: Vec<&Value> = shown.iter().map(|table| &table["name"]).collect();
                if !names.iter().copied().eq(self.tables.keys()) {
                    return Err(format!("{names:?} instead of {:?}", self.tables.keys()));
                }
                for (table, wanted) in shown.iter().zip(self.tables.values()) {
                    let wanted = wanted.as_object().expect("a definition");
                    if let Some((key, _)) = wanted.iter().find(|(key, is)| table[*key] != **is) {
                        return Err(format!("{key} in {table}"));
                    }
                }
                Ok(())
            });
        }
    }
}
