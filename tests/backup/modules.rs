//! Tests which module versions a restore makes current, and that every pin is reported.

use kinfold_cluster::catalog::Digest;
use serde_json::json;

use super::*;
use crate::common::{ClusterConfig, item_url, read_module};

/// A version of a prebuilt module that is quick to check.
#[derive(Clone, Copy)]
struct Version(&'static str, u8);

const FIRST: Version = Version("test/accounts/unsampled.wasm", 1);
const SECOND: Version = Version("test/accounts/unsampled.wasm", 2);
const UNUSED: Version = Version("test/accounts/validator.wasm", 0);
const FIRST_RULES: Version = Version("test/accounts/validator.wasm", 1);
const SECOND_RULES: Version = Version("test/accounts/validator.wasm", 2);

impl Version {
    /// Returns the module with an empty custom section that is named after the version.
    fn bytes(self) -> Vec<u8> {
        [read_module(self.0), vec![0, 2, 1, b'0' + self.1]].concat()
    }

    /// Writes the module to a file in `dir`, and returns its path.
    fn write_to(self, dir: &Path) -> String {
        let path = dir.join(format!("{}-{}", self.1, self.0.replace('/', "-")));
        std::fs::write(&path, self.bytes()).expect("a module file");
        path.to_str().expect("a UTF-8 path").to_owned()
    }
}

fn digest(version: Version) -> Value {
    json!(Digest::of(&version.bytes()).to_string())
}

/// Starts an empty cluster from the config file, which lacks the module of the table `waiting`.
fn bootstrap(module_dir: &Path) -> Cluster {
    let config = format!(
        "[reconcilers]\nmine.path = {:?}\nrules.path = {:?}\n\
         [tables]\nbags = {{ n = 1, reconciler = 'mine' }}\n\
         accounts = {{ n = 1, validator = 'rules' }}\nwaiting = {{ n = 1, reconciler = 'later' }}",
        FIRST.write_to(module_dir),
        FIRST_RULES.write_to(module_dir),
    );
    Cluster::start(1, ClusterConfig::from_toml(&config))
}

fn current_version(cluster: &Cluster, name: &str) -> Value {
    cluster.client(0).get(&format!("/v1/reconcilers/{name}")).json_body()["digest"].clone()
}

fn pin(cluster: &Cluster, table: &str) -> Value {
    let definition = cluster.client(0).get(&format!("/v1/tables/{table}")).assert_status(200);
    definition.json_body()["reconciler_digest"].clone()
}

/// Returns the restored tables that have a warning about a pin.
fn reported_pins(report: &Value) -> Vec<&str> {
    let tables = report["tables"].as_array().expect("tables").iter();
    let tables = tables.filter(|table| table["warnings"].to_string().contains("is pinned"));
    tables.map(|table| table["as"].as_str().expect("a name")).collect()
}

fn push(fixture: &BackupFixture, name: &str, version: Version) -> Value {
    let path = version.write_to(fixture.dir.path());
    fixture.run(&["reconciler", "push", &path, "--name", name, "--yes"], 0)
}

#[test]
fn restore_sets_current_versions_unless_other_tables_use_them() {
    let module_dir = tempfile::tempdir().expect("a directory");
    let lost = bootstrap(module_dir.path());
    let mut fixture = BackupFixture::new(&lost);
    let pinned_table = json!({"n": 1, "reconciler": "mine", "reconciler_digest": digest(FIRST)});
    lost.client(0).create_table("archive", pinned_table);
    assert_eq!(push(&fixture, "mine", SECOND)["pinned_tables"], json!(["archive"]));
    let versions =
        [("later", SECOND), ("mine", SECOND), ("rules", SECOND_RULES), ("unused", UNUSED)];
    for (name, version) in versions.iter().filter(|(name, _)| *name != "mine") {
        assert_eq!(push(&fixture, name, *version)["pinned_tables"], json!([]));
    }
    lost.wait_for_table("waiting", &json!({"reconciler": "later"}));
    lost.client(0).put(&item_url("waiting", "k"), "value").assert_status(204);
    fixture.run(&["backup", "all.backup"], 0);
    fixture.run(&["backup", "all.backup", "--table", "bags"], 0);
    fixture.run(&["backup", "verify", "all.backup"], 0);
    drop(lost);

    // Disaster recovery restores the versions and pins as they were.
    let cluster = bootstrap(module_dir.path());
    fixture.endpoints = cluster.seeds().join(",");
    let dry_run = fixture.run(&["restore", "all.backup", "--all", "--dry-run"], 0);
    assert_eq!(current_version(&cluster, "mine"), digest(FIRST));
    let report = fixture.run(&["restore", "all.backup", "--all"], 0);
    for (name, version) in versions {
        assert_eq!(current_version(&cluster, name), digest(version), "{name}");
        assert_eq!(report["modules"][name], digest(version), "{name}");
    }
    assert_eq!((pin(&cluster, "bags"), pin(&cluster, "archive")), (Value::Null, digest(FIRST)));
    assert_eq!((reported_pins(&report), &report["warnings"]), (vec!["archive"], &json!([])));
    assert_eq!(
        (reported_pins(&dry_run), &dry_run["modules"]),
        (vec!["archive"], &report["modules"])
    );
    assert_eq!(cluster.client(0).get_text(&item_url("waiting", "k")), "value");

    // A cluster in use keeps the version that another table uses.
    push(&fixture, "mine", FIRST);
    cluster.client(0).create_table("other", json!({"n": 1, "reconciler": "mine"}));
    cluster.client(0).delete(&item_url("waiting", "k")).assert_status(204);
    let report = fixture.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(reported_pins(&report), ["archive", "bags"]);
    assert!(report["warnings"].to_string().contains("the table other"), "{report}");
    let report = fixture.run(&["restore", "all.backup", "--table", "bags", "--as", "copy"], 0);
    assert_eq!(reported_pins(&report), ["copy"]);
    assert_eq!(current_version(&cluster, "mine"), digest(FIRST));
    assert_eq!((pin(&cluster, "bags"), pin(&cluster, "other")), (digest(SECOND), Value::Null));
    let path = FIRST.write_to(module_dir.path());
    let output = cluster.nodes[0].cli(&["reconciler", "push", &path, "--name", "mine"]);
    output.assert_code_only(0).assert_stderr_contains("table bags is pinned");

    // A file of an earlier release has only the versions that its tables use.
    let sql = "DELETE FROM notes WHERE name LIKE 'modules of %'";
    assert_eq!(fixture.open_backup().execute(sql, []), Ok(2));
    cluster.client(0).delete("/v1/tables/other?confirm=other").assert_status(204);
    cluster.client(0).delete(&item_url("waiting", "k")).assert_status(204);
    let report = fixture.run(&["restore", "all.backup", "--all"], 0);
    assert_eq!(report["modules"], json!({"mine": digest(SECOND)}));
    assert_eq!(pin(&cluster, "bags"), Value::Null);
}
