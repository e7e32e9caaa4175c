//! Tests upgrades and rollbacks of a strict table's module, including changes of the state format
//! under traffic.

use std::sync::mpsc::{self, Receiver, TryRecvError};

use super::*;
use crate::common::read_module;

const MODULE_PATH: &str = "/v1/reconcilers/account";
const CONFIRM: &str = "&confirm=account";
/// Number of accounts that only the background migration touches. Each has its number as balance.
const IDLE_ACCOUNTS: usize = 20;

fn push(node: &HttpClient, version: &str, query: &str) -> Reply {
    let module = read_module(&format!("test/accounts/{version}.wasm"));
    let request = Request::put(format!("{MODULE_PATH}?timeout_ms=60000{query}"), module);
    node.send(with_header(request, "content-type", "application/wasm"))
}

/// Sends a request, and retries it while a node is still loading the module. A write with an
/// idempotency key then gets 504, because it could be a retry.
fn send_with_retries(node: &HttpClient, request: Request) -> Reply {
    eventually("the table is available", || {
        let reply = node.send(request.clone());
        if reply.status == 503 || reply.status == 504 { Err(reply.text()) } else { Ok(reply) }
    })
}

fn apply(node: &HttpClient, account: &str, request_id: u64, operation: &Value) -> Reply {
    let path = format!("{}/operations", item_url("bank", account));
    let request = Request::post(path, operation.to_string());
    send_with_retries(node, with_header(request, "idempotency-key", &format!("id{request_id}")))
}

fn read(node: &HttpClient, account: &str) -> Reply {
    send_with_retries(node, Request::get(item_url("bank", account))).assert_status(200)
}

/// Deposits and withdraws through all nodes until `stop` closes, and checks every response.
fn run_client(cluster: &Cluster, account: &str, stop: &Receiver<()>) {
    let mut balance = 0;
    for round in (1..).take_while(|_| stop.try_recv() == Err(TryRecvError::Empty)) {
        let node = |offset: usize| cluster.client((round as usize + offset) % 3);
        let (operation, status, new_balance) = match round % 4 {
            1 => (json!({"deposit": 7}), 200, balance + 7),
            2 => (json!({"withdraw": balance + 1}), 409, balance),
            _ => (json!({"withdraw": 2}), 200, balance - 2),
        };
        let reply = apply(node(0), account, round, &operation).assert_status(status);
        balance = new_balance;
        if status == 200 {
            assert_eq!(reply.json_body()["balance"], balance);
        }
        assert_eq!(read(node(1), account).json_body()["balance"], balance);
    }
}

/// Waits until all nodes report that the migration to the version in `change` is done, and returns
/// the number of items that failed.
fn wait_for_migration(cluster: &Cluster, change: &Reply) -> Value {
    let digest = &change.json_body()["digest"];
    let [failed, ..] = [0, 1, 2].map(|node| {
        eventually("the migration is done", || {
            let module = cluster.client(node).get(MODULE_PATH).json_body();
            let migration = &module["migrations"][0];
            let is_done = module["digest"] == *digest && migration["state"] == "done";
            is_done.then(|| migration["failed"].clone()).ok_or(migration.to_string())
        })
    });
    failed
}

/// Checks that the views and index entries of the idle accounts have this format.
fn check_idle_accounts(node: &HttpClient, format: u32) {
    for number in 1..=IDLE_ACCOUNTS {
        assert_eq!(
            read(node, &format!("idle{number}")).json_body(),
            json!({"balance": number, "format": format})
        );
    }
    for (value, expected) in [(format, IDLE_ACCOUNTS), (3 - format, 0)] {
        wait_until("the index follows the views", || {
            let page = node
                .get(&format!("/v1/tables/bank/indexes/by_format/{value}?keys_only=true"))
                .json_body();
            let is_idle = |item: &&Value| item["partition_key"].to_string().contains("idle");
            page["items"]
                .as_array()
                .is_some_and(|items| items.iter().filter(is_idle).count() == expected)
        });
    }
}

fn run_cli(cluster: &Cluster, arguments: &str, exit_code: i32) -> String {
    let arguments: Vec<&str> = arguments.split(' ').collect();
    cluster.nodes[0].cli(&arguments).assert_code_only(exit_code).text()
}

/// Pushes a version without the overdraft rule, lets it overdraw an account, and rolls it back.
fn check_rollback_of_faulty_version(cluster: &Cluster) {
    let node = cluster.client(0);
    let rejection = push(node, "overdraft", "").assert_status(409).json_body();
    let difference = &rejection["trials"][0]["differences"][0];
    assert_eq!(difference["present"]["outcome"], "rejected", "{rejection}");
    assert!(difference["operations"].to_string().contains("withdraw"), "{difference}");

    let version = item_version(&read(node, "idle1"));
    assert_eq!(
        wait_for_migration(cluster, &push(node, "overdraft", CONFIRM).assert_status(201)),
        0
    );
    assert_eq!(item_version(&read(node, "idle1")), version, "an up-to-date item is not written");
    apply(node, "debtor", 0, &json!({"withdraw": 5})).assert_status(200);

    let roll_back =
        |query: &str| node.post(&format!("{MODULE_PATH}/rollback?timeout_ms=60000{query}"), "{}");
    roll_back("").assert_error(409, "needs_confirm");
    assert_eq!(wait_for_migration(cluster, &roll_back(CONFIRM).assert_status(200)), 1);
    let failure =
        apply(node, "debtor", 1, &json!({"withdraw": 500})).assert_error(500, "reconcile_failed");
    assert!(failure.contains("no permitted version"), "{failure}");
    assert_eq!(read(node, "debtor").json_body()["balance"], -5);
    assert!(run_cli(cluster, "reconciler failures account", 7).contains("debtor"));
    assert!(run_cli(cluster, "reconciler list", 0).contains("done"));
    node.delete(&item_url("bank", "debtor")).assert_status(204);
}

#[test]
fn module_is_rolled_back_and_changes_state_format_under_traffic() {
    let cluster = &Cluster::start(3, ClusterConfig::default());
    let node = cluster.client(0);
    push(node, "v1", "").assert_status(201);
    run_cli(
        cluster,
        "table set bank --consistency strict --reconciler account --indexes by_format=/format",
        0,
    );
    wait_until("all nodes have the table", || {
        (0..3).all(|node| cluster.client(node).get("/v1/tables/bank").status == 200)
    });
    for number in 1..=IDLE_ACCOUNTS {
        apply(node, &format!("idle{number}"), 0, &json!({"deposit": number})).assert_status(200);
    }
    check_rollback_of_faulty_version(cluster);
    std::thread::scope(|scope| {
        // Dropping the senders stops the clients, also after a failed assertion.
        let _senders = ["ada", "bob"].map(|account| {
            let (sender, stop) = mpsc::channel();
            scope.spawn(move || run_client(cluster, account, &stop));
            sender
        });
        for (version, format) in [("v2", 2), ("v3", 1)] {
            assert_eq!(
                wait_for_migration(cluster, &push(node, version, CONFIRM).assert_status(201)),
                0
            );
            check_idle_accounts(node, format);
            let item_before = item_version(&read(node, "ada"));
            wait_until("operations succeed", || item_version(&read(node, "ada")) > item_before);
        }
    });
    // The first version has no `migrate`, so it accepts only states that were converted back.
    assert_eq!(wait_for_migration(cluster, &push(node, "v1", CONFIRM).assert_status(201)), 0);
}
