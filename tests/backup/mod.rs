//! Integration tests that run the backup and restore commands against real clusters.

mod consistency;
mod doc_examples;
mod erasure;
mod failures;
mod modules;
mod point_in_time;
mod proxy;
mod restore_model;
mod round_trip;
mod sizes;
mod strict;
mod validation;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::common::{Cluster, KINFOLD_BIN, ResponseExt, output_of};
use rusqlite::Connection;
use serde_json::Value;
use tempfile::TempDir;

const TABLE_CONFIG: &str = r#"exchange_interval = "1s"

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
struct BackupFixture {
    dir: TempDir,
    endpoints: String,
}

impl BackupFixture {
    fn new(cluster: &Cluster) -> Self {
        crate::common::use_batch_scheduling();
        BackupFixture {
            dir: tempfile::tempdir().expect("a directory"),
            endpoints: cluster.seeds().join(","),
        }
    }

    fn backup_path(&self) -> PathBuf {
        self.dir.path().join("all.backup")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = normal_priority_command(KINFOLD_BIN);
        command
            .args(["--endpoint", &self.endpoints, "--json"])
            .args(arguments)
            .current_dir(self.dir.path())
            .env_clear()
            .envs(crate::common::module_cache::ENV)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command and asserts its exit code. Returns the JSON output on success, and stderr
    /// otherwise.
    #[track_caller]
    fn run(&self, arguments: &[&str], exit_code: i32) -> Value {
        let output = output_of(&mut self.command(arguments)).assert_code_only(exit_code);
        if exit_code == 0 { output.json() } else { Value::String(output.stderr) }
    }

    /// Asserts that a command fails with `exit_code` and that its stderr contains `expected`.
    #[track_caller]
    fn assert_fails(&self, arguments: &[&str], exit_code: i32, expected: &str) {
        let stderr = self.run(arguments, exit_code);
        let stderr = stderr.as_str().expect("an error");
        assert!(stderr.contains(expected), "{expected:?} is not in {stderr}");
    }

    fn spawn(&self, arguments: &[&str]) -> Child {
        self.command(arguments).spawn().expect("run command")
    }

    fn open_backup(&self) -> Connection {
        Connection::open(self.backup_path()).expect("a database")
    }
}

/// Runs a SQL query on a SQLite file and returns each row as `|`-separated text.
fn query(file: &Path, sql: &str) -> Vec<String> {
    let connection = Connection::open(file).expect("a database");
    let mut statement = connection.prepare(sql).expect(sql);
    let columns = statement.column_count();
    let rows = statement.query_map([], |row| {
        let cells = (0..columns).map(|column| {
            let value: rusqlite::types::Value = row.get(column)?;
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
fn table_contents(cluster: &Cluster, table: &str) -> BTreeMap<String, Value> {
    let mut items = BTreeMap::new();
    for states in [false, true] {
        let query = format!("limit=1000&states={states}&r=all");
        // Follow the scan's cursors: pages also have a time limit, so a slow machine may need
        // several pages.
        for mut item in scan_all(cluster, table, &query) {
            let fields = item.as_object_mut().expect("an item");
            fields.remove("context");
            fields.remove("etag");
            if let Some(Value::Array(versions)) = fields.get_mut("conflict") {
                for version in versions.iter_mut() {
                    version.as_object_mut().expect("a version").remove("dot");
                }
                versions.sort_by_key(Value::to_string);
            }
            let name = format!(
                "{}{}/{}{} {states}",
                item["partition_key"],
                item["partition_key_base64"],
                item["sort_key"],
                item["sort_key_base64"]
            );
            items.insert(name, item);
        }
    }
    items
}

/// Scans a table, following cursors, and returns the items of all pages.
fn scan_all(cluster: &Cluster, table: &str, query: &str) -> Vec<Value> {
    let mut items = Vec::new();
    let mut cursor_param = String::new();
    loop {
        let path = format!("/v1/tables/{table}/items?{query}{cursor_param}");
        let page = cluster.client(0).get(&path).assert_status(200).json_body();
        items.extend(page["items"].as_array().expect("items").iter().cloned());
        match page["cursor"].as_str() {
            Some(cursor) => cursor_param = format!("&cursor={cursor}"),
            None => return items,
        }
    }
}

/// Returns a command whose backups and restores keep normal CPU priority. At their default idle
/// priority, the nodes of concurrent tests would starve them.
fn normal_priority_command(program: &str) -> Command {
    if !cfg!(target_os = "linux") {
        return Command::new(program);
    }
    let mut command = Command::new("chrt");
    command.args(["--batch", "0", program]);
    command
}
