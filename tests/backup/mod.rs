//! Integration tests that run the backup and restore commands against real clusters.

mod broken;
mod gate;
mod pages;
mod seconds;
mod sizes;
mod strict;
mod whole;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::common::{Cluster, Expect, KINFOLD};
use rusqlite::Connection;
use serde_json::Value;
use tempfile::TempDir;

const TABLES: &str = r#"exchange_interval = "1s"

[tables.profiles]
reconciler = "lww"

[tables.raw]

[tables.events]
sort_keys = true

[tables.baskets]
reconciler = "cart-union"

[tables.carts]
reconciler = "or-cart"

[tables.counters]
reconciler = "pn-counter"
"#;

/// A temporary directory for a backup file, with the endpoints of the cluster to back up or
/// restore.
struct Place {
    dir: TempDir,
    endpoints: String,
}

impl Place {
    fn new(cluster: &Cluster) -> Self {
        crate::common::use_batch_scheduling();
        Place { dir: tempfile::tempdir().expect("a folder"), endpoints: cluster.seeds().join(",") }
    }

    fn file(&self) -> PathBuf {
        self.dir.path().join("all.backup")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(KINFOLD);
        command
            .args(["--endpoint", &self.endpoints, "--json"])
            .args(arguments)
            .current_dir(self.dir.path())
            .env_remove("KINFOLD_KEY")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command and asserts its exit code. Returns the JSON output on success, and stderr
    /// otherwise.
    #[track_caller]
    fn run(&self, arguments: &[&str], code: i32) -> Value {
        let output = self.command(arguments).output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let shown = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {shown}{said}");
        match code {
            0 => serde_json::from_str(&shown).unwrap_or_else(|_| panic!("{shown}")),
            _ => Value::String(said),
        }
    }

    /// Asserts that a command fails with `exit_code` and that its stderr contains `expected`.
    #[track_caller]
    fn fails(&self, arguments: &[&str], code: i32, wanted: &str) {
        let said = self.run(arguments, code);
        let said = said.as_str().expect("an error");
        assert!(said.contains(wanted), "{wanted:?} is not in {said}");
    }

    fn spawn(&self, arguments: &[&str]) -> Child {
        self.command(arguments).spawn().expect("it runs")
    }

    fn sql(&self) -> Connection {
        Connection::open(self.file()).expect("a database")
    }
}

/// Runs a SQL query on a SQLite file and returns each row as `|`-separated text.
fn query(file: &Path, sql: &str) -> Vec<String> {
    let connection = Connection::open(file).expect("a database");
    let mut statement = connection.prepare(sql).expect(sql);
    let columns = statement.column_count();
    let rows = statement.query_map([], |row| {
        let cells = (0..columns).map(|place| {
            let value: rusqlite::types::Value = row.get(place)?;
            Ok(match value {
                rusqlite::types::Value::Null => String::new(),
                rusqlite::types::Value::Integer(number) => number.to_string(),
                rusqlite::types::Value::Real(number) => number.to_string(),
                rusqlite::types::Value::Text(text) => text,
                rusqlite::types::Value::Blob(bytes) => format!("{bytes:02x?}"),
            })
        });
        let cells: rusqlite::Result<Vec<String>> = cells.collect();
        Ok(cells?.join("|"))
    });
    let rows: rusqlite::Result<Vec<String>> = rows.expect(sql).collect();
    rows.expect(sql)
}

/// Returns all items of a table by key, without contexts, ETags and dots, which differ after a
/// restore.
fn items(cluster: &Cluster, table: &str) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    for siblings in [false, true] {
        let query = format!("limit=1000&siblings={siblings}&r=all");
        // Pages also have a time limit, so a slow machine may need several.
        for mut item in listed(cluster, table, &query) {
            let members = item.as_object_mut().expect("an item");
            members.remove("context");
            members.remove("etag");
            if let Some(Value::Array(versions)) = members.get_mut("conflict") {
                for version in versions.iter_mut() {
                    version.as_object_mut().expect("a version").remove("dot");
                }
                versions.sort_by_key(Value::to_string);
            }
            let name = format!(
                "{}{}/{}{} {siblings}",
                item["partition_key"],
                item["partition_key_base64"],
                item["sort_key"],
                item["sort_key_base64"]
            );
            found.insert(name, item);
        }
    }
    found
}

/// Scans a table, following cursors, and returns the items of all pages.
fn listed(cluster: &Cluster, table: &str, query: &str) -> Vec<Value> {
    let mut found = Vec::new();
    let mut from = String::new();
    loop {
        let path = format!("/v1/tables/{table}/items?{query}{from}");
        let page = cluster.at(0).get(&path).is(200).document();
        found.extend(page["items"].as_array().expect("items").iter().cloned());
        match page["cursor"].as_str() {
            Some(cursor) => from = format!("&cursor={cursor}"),
            None => return found,
        }
    }
}
