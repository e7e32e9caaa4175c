//! Tests that the validation settings survive a backup, a restore and a table copy.

use serde_json::json;

use super::*;
use crate::common::{ClusterConfig, item_url, read_module};

const TABLE_CONFIG: &str = r#"
[tables.accounts]
n = 1
json_schema = { required = ["balance"] }

[tables.baskets]
n = 1
reconciler = "cart-union"
check_values = true
"#;

#[test]
fn validation_settings_survive_restore_and_copy() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let (node, fixture) = (cluster.client(0), BackupFixture::new(&cluster));
    let run = |line: &str, code| fixture.run(&line.split(' ').collect::<Vec<_>>(), code);
    let put = |table, value: Value| node.put(&item_url(table, "new"), value.to_string());
    let push = |file: &str| {
        let module = read_module(&format!("test/accounts/{file}"));
        let response = node.put("/v1/reconcilers/rules?confirm=rules", module);
        assert!(response.status.is_success(), "{}", response.text());
    };
    let assert_validated = |table| {
        node.get(&item_url(table, "overdrawn")).assert_status(200);
        put(table, json!({"balance": 1})).assert_error(422, "value_refused");
        put(table, json!({"balance": -1, "owner": "Ada"})).assert_error(422, "value_refused");
        put(table, json!({"balance": 1, "owner": "Ada"})).assert_status(204);
    };
    // The config file's schema applies from the first write.
    put("accounts", json!({})).assert_error(422, "value_refused");
    node.put(&item_url("accounts", "overdrawn"), r#"{"balance":-5}"#).assert_status(204);

    push("validator.wasm");
    let schema = "\u{feff}{\"required\": [\"owner\"]}\r\n";
    std::fs::write(fixture.dir.path().join("schema.json"), schema).expect("write the schema");
    for setting in ["--validator rules", "--json-schema schema.json"] {
        let error = run(&format!("table set accounts {setting}"), 4).to_string();
        assert!(error.contains("overdrawn"), "{error}");
        run(&format!("table set accounts {setting} --confirm accounts"), 0);
    }
    node.delete("/v1/reconcilers/rules?confirm=rules").assert_error(409, "reconciler_in_use");
    run("reconciler failures rules", 6);
    run("backup all.backup", 0);
    run("backup verify all.backup", 0);

    run("table set accounts --validator none --json-schema none", 0);
    put("accounts", json!({})).assert_status(204);
    node.delete("/v1/reconcilers/rules?confirm=rules").assert_status(204);
    let report = run("restore all.backup --table accounts --as restored", 0);
    assert_eq!(report["tables"][0]["warnings"], json!([]));
    assert_validated("restored");

    let report = run("table copy restored copied --consistency strict --switch", 0);
    assert_eq!(report["dropped_settings"], json!(["n"]));
    assert_validated("copied");
    run("table copy baskets baskets2 --consistency strict --switch", 0);
    put("baskets2", json!({"fig": "many"})).assert_error(422, "value_refused");
    run("table set existing --consistency strict", 0);
    let report = run("table copy copied existing --consistency strict", 0);
    assert_eq!(report["dropped_settings"], json!(["json_schema", "validator"]));

    push("v3.wasm");
    let report = run("restore all.backup --table accounts --as later --dry-run", 0);
    assert!(report["tables"][0]["warnings"].to_string().contains("validator rules"), "{report}");
}
