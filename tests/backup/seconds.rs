//! Tests point-in-time restore with a bank workload that keeps running through backups and a node
//! crash.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use serde_json::json;

use super::*;
use crate::common::{Http, Plan, item, until};

/// The bank tables. Each has six accounts with an initial balance of 100.
const BANKS: [&str; 2] = ["north", "south"];
const TABLES: &str = r#"
[tables.north]
consistency = "strict"
history = "1d"
reconciler = "counter"

[tables.south]
consistency = "strict"
history = "1d"
reconciler = "counter"
"#;

/// Returns a timestamp after all acknowledged writes and before all future ones.
///
/// A node derives the cluster time from its peers' messages, so it lags by their latency. Reading
/// every account forces each leader to exchange fresh messages with a peer.
fn moment(node: &Http) -> String {
    let read_all = || {
        for (bank, account) in accounts() {
            node.get(&item(bank, account.to_string())).is(200);
        }
    };
    read_all();
    #[expect(clippy::disallowed_methods, reason = "the nodes have the same clock")]
    let now = SystemTime::now();
    read_all();
    humantime::format_rfc3339_micros(now).to_string()
}

fn accounts() -> impl Iterator<Item = (&'static str, u64)> {
    (BANKS.into_iter()).flat_map(|bank| (0..6).map(move |account| (bank, account)))
}

#[test]
fn every_moment_that_is_restored_adds_up() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let (node, place) = (cluster.at(0), Place::new(&cluster));
    let operations =
        |table: &str, account: u64| format!("{}/operations", item(table, account.to_string()));
    crate::strict::wait_whole(&cluster.nodes[0]);
    for (bank, account) in accounts() {
        node.post(&operations(bank, account), r#"{"set":100,"min":0}"#).is(200);
    }
    let (moves, is_over, mut times) =
        (AtomicU64::new(0), AtomicBool::new(false), vec![moment(node)]);
    std::thread::scope(|scope| {
        let _closing = scopeguard::guard((), |()| is_over.store(true, Ordering::Relaxed));
        for teller in 0..3 {
            let (node, moves, is_over) = (cluster.at(teller % 2), &moves, &is_over);
            scope.spawn(move || {
                for turn in (teller as u64..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                    let by = [1, -1][turn as usize / 6 % 2] * (1 + teller as i64);
                    let parts = [(BANKS[0], turn % 6, by), (BANKS[1], turn * 5 % 6, -by)];
                    let requests = parts.map(|(table, key, by)| {
                        json!({"operation": {"table": table, "partition_key": key.to_string(), "body": {"add": by}}})
                    });
                    let told = node.post("/v1/transaction", json!({ "requests": requests }).to_string());
                    // Leave CPU time for the backup, which runs at low priority.
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    moves.fetch_add(u64::from(told.status == 200), Ordering::Relaxed);
                }
            });
        }
        let go_on = |times: &mut Vec<String>| {
            let wanted = moves.load(Ordering::Relaxed) + 20;
            until("money moves", || moves.load(Ordering::Relaxed) >= wanted);
            times.push(moment(node));
        };
        go_on(&mut times);
        place.run(&["backup", "all.backup"], 0);
        cluster.nodes[2].kill9();
        go_on(&mut times);
        go_on(&mut times);
        node.delete(&item("north", "5")).is(204);
        node.post(&operations("north", 9), r#"{"set":1}"#).is(200);
        cluster.restart(2);
        crate::strict::wait_whole(&cluster.nodes[0]);
        place.run(&["backup", "all.backup"], 0);
    });

    let mut seen = std::collections::BTreeSet::new();
    for (nth, at) in times.iter().enumerate() {
        let accounts = BANKS.map(|bank| {
            let name = format!("{bank}{nth}");
            let restored = place
                .run(&["restore", "all.backup", "--table", bank, "--as", &name, "--at", at], 0);
            assert_eq!(restored["tables"][0]["items"], 6, "{restored}");
            let money = |account: u64| {
                node.get(&item(&name, account.to_string())).is(200).document().as_i64()
            };
            (0..6).filter_map(money).collect::<Vec<i64>>()
        });
        assert_eq!(accounts.iter().flatten().sum::<i64>(), 1_200, "at {at}: {accounts:?}");
        assert!(nth > 0 || accounts.iter().flatten().all(|money| *money == 100));
        seen.insert(accounts);
    }
    assert!(seen.len() > 2, "{seen:?}");
    // The counter's minimum is internal state that reads do not return; it must be restored too.
    node.post(&operations("north0", 0), r#"{"add":-101}"#).is(409);
    place.run(&["restore", "all.backup", "--table", "north", "--as", "newest"], 0);
    node.get(&item("newest", "9")).is(200);
}
