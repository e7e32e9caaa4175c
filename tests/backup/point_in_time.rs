//! Tests point-in-time restore with a bank workload that keeps running through backups and a node
//! crash.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use serde_json::json;

use super::*;
use crate::common::{ClusterConfig, HttpClient, item_url, wait_until};

/// The bank tables. Each has six accounts with an initial balance of 100.
const BANK_TABLES: [&str; 2] = ["north", "south"];
const TABLE_CONFIG: &str = r#"
[tables.north]
consistency = "strict"
history = "1d"
reconciler = "counter"

[tables.south]
consistency = "strict"
history = "1d"
reconciler = "counter"
"#;

/// Returns a timestamp after all acknowledged writes and before all future writes.
///
/// A node estimates cluster time from its peers' messages, so the estimate lags by the message
/// latency. Reading every account makes each Raft leader contact a peer, which refreshes the
/// estimate.
fn restore_point(node: &HttpClient) -> String {
    let read_all = || {
        for (bank, account) in accounts() {
            node.get(&item_url(bank, account.to_string())).assert_status(200);
        }
    };
    read_all();
    #[expect(clippy::disallowed_methods, reason = "the nodes have the same clock")]
    let now = SystemTime::now();
    read_all();
    format!("{:.6}", jiff::Timestamp::try_from(now).expect("a time"))
}

fn accounts() -> impl Iterator<Item = (&'static str, u64)> {
    (BANK_TABLES.into_iter()).flat_map(|bank| (0..6).map(move |account| (bank, account)))
}

#[test]
fn point_in_time_restore_preserves_total_balance() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let (node, fixture) = (cluster.client(0), BackupFixture::new(&cluster));
    let operations_path =
        |table: &str, account: u64| format!("{}/operations", item_url(table, account.to_string()));
    crate::common::wait_fully_replicated(&cluster.nodes[0]);
    for (bank, account) in accounts() {
        node.post(&operations_path(bank, account), r#"{"set":100,"min":0}"#).assert_status(200);
    }
    let (transfers, stop, mut restore_points) =
        (AtomicU64::new(0), AtomicBool::new(false), vec![restore_point(node)]);
    std::thread::scope(|scope| {
        let _stop_guard = scopeguard::guard((), |()| stop.store(true, Ordering::Relaxed));
        for worker in 0..3 {
            let (node, transfers, stop) = (cluster.client(worker % 2), &transfers, &stop);
            scope.spawn(move || {
                for iteration in (worker as u64..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    let amount = [1, -1][iteration as usize / 6 % 2] * (1 + worker as i64);
                    let parts = [(BANK_TABLES[0], iteration % 6, amount), (BANK_TABLES[1], iteration * 5 % 6, -amount)];
                    let requests = parts.map(|(table, key, amount)| {
                        json!({"operation": {"table": table, "partition_key": key.to_string(), "body": {"add": amount}}})
                    });
                    let response = node.post("/v1/transaction", json!({ "requests": requests }).to_string());
                    // Leave CPU time for the backup, which runs at low priority.
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    transfers.fetch_add(u64::from(response.status == 200), Ordering::Relaxed);
                }
            });
        }
        let record_next_restore_point = |restore_points: &mut Vec<String>| {
            let target = transfers.load(Ordering::Relaxed) + 20;
            wait_until("more transfers complete", || transfers.load(Ordering::Relaxed) >= target);
            restore_points.push(restore_point(node));
        };
        record_next_restore_point(&mut restore_points);
        fixture.run(&["backup", "all.backup"], 0);
        cluster.nodes[2].kill9();
        record_next_restore_point(&mut restore_points);
        record_next_restore_point(&mut restore_points);
        node.delete(&item_url("north", "5")).assert_status(204);
        node.post(&operations_path("north", 9), r#"{"set":1}"#).assert_status(200);
        cluster.restart(2);
        crate::common::wait_fully_replicated(&cluster.nodes[0]);
        fixture.run(&["backup", "all.backup"], 0);
    });

    let mut distinct_states = std::collections::BTreeSet::new();
    for (index, timestamp) in restore_points.iter().enumerate() {
        let accounts = BANK_TABLES.map(|bank| {
            let name = format!("{bank}{index}");
            let restore_report = fixture.run(
                &["restore", "all.backup", "--table", bank, "--as", &name, "--at", timestamp],
                0,
            );
            assert_eq!(restore_report["tables"][0]["items"], 6, "{restore_report}");
            let balance = |account: u64| {
                node.get(&item_url(&name, account.to_string()))
                    .assert_status(200)
                    .json_body()
                    .as_i64()
            };
            (0..6).filter_map(balance).collect::<Vec<i64>>()
        });
        assert_eq!(accounts.iter().flatten().sum::<i64>(), 1_200, "at {timestamp}: {accounts:?}");
        assert!(index > 0 || accounts.iter().flatten().all(|balance| *balance == 100));
        distinct_states.insert(accounts);
    }
    assert!(distinct_states.len() > 2, "{distinct_states:?}");
    // The counter's minimum is internal state that reads do not return; it must be restored too.
    node.post(&operations_path("north0", 0), r#"{"add":-101}"#).assert_status(409);
    fixture.run(&["restore", "all.backup", "--table", "north", "--as", "newest"], 0);
    node.get(&item_url("newest", "9")).assert_status(200);
}
