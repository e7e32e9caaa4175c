//! Bank test on real nodes: transactions transfer money while nodes are killed, and every snapshot
//! of the accounts must have the same total.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use kinfold_client::{Client, ClientError, Item, Transaction};

use super::*;
use crate::common::StopOnDrop;
use crate::common::http::runtime;

const ACCOUNT_COUNT: usize = 6;
const INITIAL_BALANCE: i64 = 100;
const WORKER_COUNT: usize = 4;
/// Number of transfers that must commit between two faults.
const TRANSFERS_BETWEEN_FAULTS: usize = 40;

fn account_key(number: usize) -> String {
    format!("account-{number}")
}

fn balance(item: &Item) -> Result<i64, ClientError> {
    item.values().next().expect("the account is there").json()
}

/// Transfers a small amount between two accounts and inserts a journal entry.
async fn transfer(
    txn: &mut Transaction,
    [from, to]: [usize; 2],
    transfer_id: &str,
) -> Result<(), ClientError> {
    let from_balance = balance(&txn.get("locks", account_key(from)).await?)?;
    let to_balance = balance(&txn.get("locks", account_key(to)).await?)?;
    let amount = from_balance.min(7);
    let json = "application/json";
    txn.put("locks", account_key(from), (from_balance - amount).to_string(), json);
    txn.put("locks", account_key(to), (to_balance + amount).to_string(), json);
    txn.insert("locks", format!("move-{transfer_id}"), "\"done\"", json);
    Ok(())
}

/// Sums all balances in a read-only transaction. Returns `None` if the request fails.
fn snapshot_total(node: &HttpClient) -> Option<i64> {
    let gets = (0..ACCOUNT_COUNT)
        .map(|number| json!({"get": {"table": "locks", "partition_key": account_key(number)}}));
    let body = json!({"requests": gets.collect::<Vec<_>>()}).to_string();
    let response = node.post("/v1/transaction?timeout_ms=20000", body);
    if response.status != 200 {
        return None;
    }
    let response = response.json_body();
    let results = response["answers"].as_array().expect("responses");
    Some(results.iter().map(|result| result["value"].as_i64().expect("a number")).sum())
}

#[test]
fn transfers_preserve_total_across_node_failures() {
    let cluster = start_replicated_cluster();
    for number in 0..ACCOUNT_COUNT {
        let request =
            Request::put(item_url("locks", account_key(number)), INITIAL_BALANCE.to_string());
        let json = with_header(request, "content-type", "application/json");
        cluster.client(0).send(json).assert_status(204);
    }
    let endpoints: Vec<String> = cluster.nodes.iter().map(Node::endpoint).collect();
    let (stop, transfers, snapshots) =
        (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let committed_transfers: Vec<String> = thread::scope(|scope| {
        let (stop, transfers, snapshots) = (&stop, &transfers, &snapshots);
        let workers: Vec<_> = (0..WORKER_COUNT)
            .map(|worker| {
                let client = Client::new(&endpoints.join(",")).expect("a client");
                scope.spawn(move || {
                    let mut committed_transfers = Vec::new();
                    for number in 0.. {
                        if stop.load(Ordering::Relaxed) {
                            break;
                        }
                        let name = format!("{worker}-{number}");
                        let from = (number + worker) % ACCOUNT_COUNT;
                        let accounts =
                            [from, (from + 1 + number % (ACCOUNT_COUNT - 1)) % ACCOUNT_COUNT];
                        let work =
                            async |txn: &mut Transaction| transfer(txn, accounts, &name).await;
                        // Record only committed transfers: the client gives up on a transaction
                        // after five conflicts.
                        if runtime().block_on(client.transact(work)).is_ok() {
                            committed_transfers.push(name);
                            transfers.fetch_add(1, Ordering::Relaxed);
                        }
                    }
                    committed_transfers
                })
            })
            .collect();
        let stop_guard = StopOnDrop(stop);
        let first = cluster.client(0);
        let auditor = scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                if let Some(sum) = snapshot_total(first) {
                    assert_eq!(sum, INITIAL_BALANCE * ACCOUNT_COUNT as i64);
                    snapshots.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let wait_for_progress = || {
            let from = [transfers, snapshots].map(|count| count.load(Ordering::Relaxed));
            wait_until("transfers and snapshots complete", || {
                let now = [transfers, snapshots].map(|count| count.load(Ordering::Relaxed));
                auditor.is_finished()
                    || (now[0] >= from[0] + TRANSFERS_BETWEEN_FAULTS && now[1] > from[1])
            });
        };
        wait_for_progress();
        for node in [1, 2] {
            cluster.nodes[node].kill9();
            wait_for_progress();
            cluster.restart(node);
            wait_fully_replicated(&cluster.nodes[0]);
            wait_for_progress();
        }
        drop(stop_guard);
        auditor.join().expect("every snapshot has the right total");
        let committed_transfers =
            workers.into_iter().map(|worker| worker.join().expect("the worker did not panic"));
        committed_transfers.flatten().collect()
    });
    wait_until("the final snapshot has the right total", || {
        snapshot_total(cluster.client(1)) == Some(INITIAL_BALANCE * ACCOUNT_COUNT as i64)
    });
    for name in committed_transfers {
        cluster.client(2).get(&item_url("locks", format!("move-{name}"))).assert_status(200);
    }
}
