//! Creates, updates and drops tables and uploads modules in a mixed-version cluster.
//!
//! Checks that a change accepted by any node reaches all others, whatever their release, before
//! [`ExpectedCatalog::change_tables_on`] returns; that a new table serves reads and writes on every
//! node; and that every node merges with an uploaded module.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::common::{Cluster, ResponseExt, eventually, item_url};

/// A table defined in the config files and later changed through the API. Restarting with the old
/// file must not revert the change.
pub const TABLE_CONFIG: &str = "
[tables.changing]
max_siblings = 50
";
const UPDATED_TABLE: &str = "changing";

/// A test module that concatenates siblings by default.
const MODULE_PATH: &str = "test/misbehave.wasm";

/// A long timeout, because a debug build is slow to compile and check a module on every node.
const LONG_TIMEOUT_PARAM: &str = "timeout_ms=60000";

/// The tables and modules that every node is expected to have.
pub struct ExpectedCatalog {
    tables: BTreeMap<String, Value>,
    change_count: usize,
    /// Names of the uploaded modules. Each is the reconciler of a table with the same name.
    modules: Vec<String>,
}

impl ExpectedCatalog {
    /// Reads the initial tables, as defined by the config files, from the cluster.
    pub fn from_cluster(cluster: &Cluster) -> Self {
        let tables = cluster.client(0).get("/v1/tables").assert_status(200).json_body();
        let tables = tables["tables"].as_array().expect("tables").iter();
        let keyed_by_name = |table: &Value| {
            let name = table["name"].as_str().expect("a name").to_owned();
            (name, table.clone())
        };
        ExpectedCatalog {
            tables: tables.map(keyed_by_name).collect(),
            change_count: 0,
            modules: Vec::new(),
        }
    }

    fn put_table(&mut self, cluster: &Cluster, node: usize, name: &str, definition: Value) {
        let path = format!("/v1/tables/{name}?{LONG_TIMEOUT_PARAM}");
        let status = if self.tables.contains_key(name) { 200 } else { 201 };
        let reply = cluster.client(node).put(&path, definition.to_string());
        reply.assert_status(status);
        self.tables.insert(name.to_owned(), definition);
    }

    /// Through one node, creates a table, updates another and drops the previously created one.
    /// Then checks all nodes.
    #[track_caller]
    pub fn change_tables_on(&mut self, cluster: &Cluster, node: usize) {
        self.change_count += 1;
        let count = self.change_count;
        let new_table = format!("made-{count}");
        let definition = json!({"reconciler": "cart-union", "max_siblings": 20 + count});
        self.put_table(cluster, node, &new_table, definition);
        self.put_table(cluster, node, UPDATED_TABLE, json!({"max_siblings": 50 + count}));
        let previous_table = format!("made-{}", count - 1);
        if self.tables.remove(&previous_table).is_some() {
            let path = format!(
                "/v1/tables/{previous_table}?confirm={previous_table}&{LONG_TIMEOUT_PARAM}"
            );
            cluster.client(node).delete(&path).assert_status(204);
        }
        self.wait_for_tables(cluster);

        for (index, writer) in cluster.nodes.iter().enumerate() {
            let path = item_url(&new_table, format!("k{index}"));
            writer.http().put(&path, r#"{"apple":1}"#).assert_status(204);
            writer.http().put(&path, r#"{"pear":2}"#).assert_status(204);
            for node in &cluster.nodes {
                let merged = node.http().get(&path).assert_status(200).json_body();
                assert_eq!(merged, json!({"apple": 1, "pear": 2}), "node {}", node.name);
            }
        }
    }

    /// Uploads a module through one node and creates a table that uses it.
    #[track_caller]
    pub fn upload_module_on(&mut self, cluster: &Cluster, node: usize) {
        let name = format!("module-{}", self.modules.len());
        cluster.client(node).upload_module(&name, MODULE_PATH);
        self.put_table(cluster, node, &name, json!({"reconciler": name}));
        self.wait_for_tables(cluster);
        for _ in 0..2 {
            cluster.client(node).put(&item_url(&name, "k"), "x").assert_status(204);
        }
        self.modules.push(name);
        self.wait_for_modules(cluster);
    }

    /// Waits until every node merges with every uploaded module.
    #[track_caller]
    pub fn wait_for_modules(&self, cluster: &Cluster) {
        for (node, name) in
            cluster.nodes.iter().flat_map(|node| self.modules.iter().map(move |name| (node, name)))
        {
            eventually(&format!("node {} merges with {name}", node.name), || {
                let reply = node.http().get(&item_url(name, "k"));
                match (reply.status.as_u16(), &reply.body[..]) {
                    (200, b"xx") => Ok(()),
                    (status, _) => Err(format!("{status}: {}", reply.text())),
                }
            });
        }
    }

    /// Waits until every node has exactly the expected tables and definitions.
    #[track_caller]
    pub fn wait_for_tables(&self, cluster: &Cluster) {
        for node in &cluster.nodes {
            eventually(&format!("node {} sees all changes", node.name), || {
                let actual = node.http().get("/v1/tables").assert_status(200).json_body();
                let actual = actual["tables"].as_array().expect("tables");
                let names: Vec<&Value> = actual.iter().map(|table| &table["name"]).collect();
                if !names.iter().copied().eq(self.tables.keys()) {
                    return Err(format!("{names:?} instead of {:?}", self.tables.keys()));
                }
                for (table, expected) in actual.iter().zip(self.tables.values()) {
                    let expected = expected.as_object().expect("a definition");
                    if let Some((key, _)) =
                        expected.iter().find(|(key, value)| table[*key] != **value)
                    {
                        return Err(format!("{key} in {table}"));
                    }
                }
                Ok(())
            });
        }
    }
}
