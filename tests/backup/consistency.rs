//! Tests that a backup of strict tables has whole transactions, whatever their settings.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde_json::json;

use super::proxy::TestProxy;
use super::*;
use crate::common::{ClusterConfig, HttpClient, item_url};

const TABLE_CONFIG: &str = r#"
[tables.plain]
consistency = "strict"
reconciler = "counter"

[tables.fed]
consistency = "strict"
reconciler = "counter"
changes = "1h"

[tables.brief]
consistency = "strict"
reconciler = "counter"
history = "1m"

[tables.long]
consistency = "strict"
reconciler = "counter"
history = "7d"
"#;
const TABLES: [&str; 4] = ["plain", "fed", "brief", "long"];
const ACCOUNTS: u64 = 13;

/// Moves an amount between two accounts, which `number` selects. The sum of all accounts stays 0.
fn transfer(http: &HttpClient, number: u64) {
    let from = (TABLES[number as usize % 4], number % ACCOUNTS, -(number as i64));
    let to = (TABLES[number as usize / 4 % 4], (number + 5) % ACCOUNTS, number as i64);
    let requests = [from, to].map(|(table, account, amount)| {
        json!({"operation": {"table": table, "partition_key": account.to_string(), "body": {"add": amount}}})
    });
    http.post("/v1/transaction", json!({"requests": requests}).to_string()).assert_status(200);
}

/// Returns the sum of the restored accounts, and of their absolute values.
fn restored_sums(
    cluster: &Cluster,
    fixture: &BackupFixture,
    suffix: u32,
    at: &[&str],
) -> (i64, i64) {
    let balances = TABLES.iter().flat_map(|table| {
        let copy = format!("{table}{suffix}");
        fixture.run(&[&["restore", "all.backup", "--table", table, "--as", &copy], at].concat(), 0);
        scan_all(cluster, &copy, "limit=100")
    });
    let balances = Vec::from_iter(balances.map(|item| item["value"].as_i64().expect("a balance")));
    (balances.iter().sum(), balances.iter().map(|balance| balance.abs()).sum())
}

#[test]
fn backup_has_whole_transactions_across_tables_with_any_history() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG).with_partitions(8));
    let (http, mut fixture) = (cluster.nodes[1].http(), BackupFixture::new(&cluster));
    (1..40).for_each(|number| transfer(http, number));
    let definitions = http.get("/v1/tables").json_body();
    // A transfer precedes each request for items or history, so no two pages show the same state.
    let number = AtomicU64::new(40);
    let intercept = Box::new(move |request: &[u8]| {
        if request
            .split(|byte| *byte == b' ')
            .nth(1)
            .is_some_and(|it| it.starts_with(b"/v1/tables/"))
        {
            transfer(http, number.fetch_add(1, Relaxed));
        }
        None
    });
    let busy_endpoint = TestProxy { intercept, ..TestProxy::default() }.start(&cluster);
    let back_up = |fixture: &mut BackupFixture| {
        let direct = std::mem::replace(&mut fixture.endpoints, busy_endpoint.clone());
        let tables = TABLES.iter().flat_map(|table| ["--table", table]);
        let report =
            fixture.run(&Vec::from_iter(["backup", "all.backup"].into_iter().chain(tables)), 0);
        fixture.endpoints = direct;
        fixture.run(&["backup", "verify", "all.backup"], 0);
        report
    };

    back_up(&mut fixture);
    assert_eq!(http.get("/v1/tables").json_body(), definitions);
    http.get("/v1/tables/plain/changes?every=true").assert_error(409, "no_changes_kept");
    http.post("/v1/tables/plain/records", "").assert_error(409, "no_changes_kept");
    let (total, first_volume) = restored_sums(&cluster, &fixture, 1, &[]);
    assert!(total == 0 && first_volume > 0, "{total}, {first_volume}");

    back_up(&mut fixture);
    let (total, volume) = restored_sums(&cluster, &fixture, 2, &[]);
    assert!(total == 0 && volume != first_volume, "{total}, {volume}");
    let finished =
        query(&fixture.backup_path(), "SELECT finished_at FROM backups WHERE backup = 1");
    assert_eq!(restored_sums(&cluster, &fixture, 3, &["--at", &finished[0]]), (0, first_volume));
}

#[test]
fn resumed_backup_has_whole_transactions_and_the_latest_writes() {
    let config = "[tables.plain]\nconsistency = \"strict\"\nreconciler = \"counter\"\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config).with_partitions(8));
    let (http, mut fixture) = (cluster.client(0), BackupFixture::new(&cluster));
    let balance =
        |table: &str, account: u64| http.get(&item_url(table, account.to_string())).text();
    (1..20).for_each(|number| transfer(http, 16 * number));
    fixture.kill_at_request("GET /v1/access/keys", &cluster, &["backup", "all.backup"]);
    (20..30).for_each(|number| transfer(http, 16 * number));
    assert_eq!(fixture.run(&["backup", "all.backup"], 0)["resumed"], true);

    // The run that completed the interrupted one is a restore point too.
    let finish_times = query(&fixture.backup_path(), "SELECT finished_at FROM backups");
    for (number, at) in finish_times.iter().enumerate() {
        let copy = format!("copy{number}");
        fixture.run(&["restore", "all.backup", "--table", "plain", "--as", &copy, "--at", at], 0);
        for account in 0..ACCOUNTS {
            assert_eq!(balance(&copy, account), balance("plain", account), "{at}");
        }
    }
    assert_eq!(finish_times.len(), 2);
}
