//! Tests the manual's procedure for erasing data, by searching the files for it.

use std::fs;

use kinfold_base::clock::SeededRng;
use serde_json::json;

use super::*;
use crate::common::{ClusterConfig, item_url, wait_until};

const TABLE_CONFIG: &str = r#"
[tables.raw]

[tables.documents]
reconciler = "json"
changes = "1h"

[tables.accounts]
consistency = "strict"
history = "7d"
changes = "1h"
indexes = { by_name = "/name" }
"#;
const TABLES: [&str; 3] = ["raw", "documents", "accounts"];

/// Returns the files in `path` that contain `text`.
fn files_with(path: &Path, text: &str) -> Vec<PathBuf> {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("a directory");
        return entries
            .flat_map(|entry| files_with(&entry.expect("an entry").path(), text))
            .collect();
    }
    let bytes = fs::read(path).expect("a file");
    Vec::from_iter(String::from_utf8_lossy(&bytes).contains(text).then(|| path.to_owned()))
}

#[test]
fn erasure_procedure_leaves_no_copy_in_any_file() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG).with_partitions(4));
    let (http, fixture) = (cluster.client(0), BackupFixture::new(&cluster));
    let put = |table: &str, key: &str, value: Value| {
        let request = kinfold_client::Request::put(item_url(table, key), value.to_string());
        http.send(request.content_type("application/json").expect("a type")).assert_status(204);
    };
    for table in TABLES {
        put(table, "bob", json!({"name": "Bob Kept"}));
        // The second write leaves a sibling, an earlier edit or a history record.
        for number in 0..2 {
            put(
                table,
                "u17",
                json!({"name": format!("Ada Erased {number}"), "Ada Erased": number}),
            );
            fixture.run(&["backup", "all.backup"], 0);
        }
    }

    for table in TABLES {
        fixture.run(&["delete", table, "u17"], 0);
    }
    // This backup fetches the record of the deletion, which has the last value.
    fixture.run(&["backup", "all.backup"], 0);
    for history in ["never", "7d"] {
        fixture.run(&["table", "set", "accounts", "--history", history], 0);
    }
    cluster.wait_no_hints();
    for keep in ["0s", "0s", "30d"] {
        fixture.run(&["backup", "all.backup", "--keep", keep], 0);
    }
    assert_eq!(files_with(fixture.dir.path(), "Bob Kept"), [fixture.backup_path()]);
    assert_eq!(files_with(fixture.dir.path(), "Ada Erased"), [] as [PathBuf; 0]);

    for (index, node) in cluster.nodes.iter().enumerate() {
        // The manual's waiting time covers the background work, which this loop waits for.
        wait_until("the vacuumed files have no copy", || {
            node.stop();
            node.cli(&["vacuum", node.data_dir().to_str().expect("UTF-8")]).assert_code_only(0);
            let files = ["Bob Kept", "Ada Erased"].map(|text| files_with(&node.data_dir(), text));
            cluster.restart(index);
            println!("{files:?}");
            !files[0].is_empty() && files[1].is_empty()
        });
    }
}

#[test]
fn backup_file_has_no_bytes_of_the_values_that_have_expired() {
    const ITEMS: u64 = 3_000;
    let cluster =
        Cluster::start(1, ClusterConfig::from_toml("[tables.t]\nn = 1\nreconciler = \"lww\"\n"));
    let (http, fixture) = (cluster.client(0), BackupFixture::new(&cluster));
    let mut rng = SeededRng::from_seed(1);
    let markers = |bytes: &[u8]| -> std::collections::BTreeSet<String> {
        let markers = bytes.windows(11).filter(|it| it.starts_with(b"<v") && it.ends_with(b">"));
        markers.map(|marker| String::from_utf8_lossy(marker).into_owned()).collect()
    };
    // Values that grow and shrink make SQLite move rows between pages.
    for round in 0..6 {
        let numbers =
            Vec::from_iter((0..ITEMS).filter(|_| round == 0 || rng.next_u64().is_multiple_of(3)));
        for numbers in numbers.chunks(100) {
            let requests = numbers.iter().map(|number| {
                let value =
                    format!("<v{round:02}{number:06}>{}", "x".repeat(rng.next_u64() as usize % 90));
                json!({"put": {"table": "t", "partition_key": number.to_string(), "value": value}})
            });
            let body = json!({"requests": Vec::from_iter(requests)});
            http.post("/v1/batch", body.to_string()).assert_status(200);
        }
        if round == 3 {
            // Earlier releases left deleted rows in place.
            let sql = "PRAGMA secure_delete = OFF; DELETE FROM notes WHERE name LIKE 'erased%';
                       CREATE TABLE old AS SELECT '<v99999999>' FROM items; DROP TABLE old";
            fixture.open_backup().execute_batch(sql).expect("edits");
        }
        fixture.run(&["backup", "all.backup", "--keep", "0s"], 0);

        let sql = "SELECT value FROM items UNION ALL SELECT value FROM earlier_items";
        let offered = markers(query(&fixture.backup_path(), sql).concat().as_bytes());
        let stored = markers(&fs::read(fixture.backup_path()).expect("a file"));
        assert!(offered.len() as u64 >= ITEMS);
        assert_eq!(
            Vec::from_iter(stored.difference(&offered)),
            [] as [&String; 0],
            "round {round}"
        );
    }
    assert_eq!(query(&fixture.backup_path(), "PRAGMA integrity_check"), ["ok"]);
    fixture.run(&["backup", "verify", "all.backup"], 0);
}
