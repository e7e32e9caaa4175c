//! Tests `TransactWriteItems` and `TransactGetItems`.

use serde_json::{Value, json};

use crate::{TestTable, assert_rejected, call, key, merge_objects, send};

/// Enough accounts to span several of the node's four partitions.
const ACCOUNTS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn open_accounts(name: &'static str) -> TestTable {
    let table = TestTable::create(name, json!({}));
    for account in ACCOUNTS {
        table.put(merge_objects(key(account, 0), json!({"balance": {"N": "10"}})));
    }
    table
}

/// Builds a transaction that withdraws the amounts from the accounts, and fails if any would be
/// overdrawn.
fn withdrawal_request(table: &TestTable, amounts: [u32; 6]) -> Value {
    let update = |(account, amount): (&str, u32)| {
        json!({"Update": table.request(json!({
            "Key": key(account, 0),
            "UpdateExpression": "SET balance = balance - :amount",
            "ConditionExpression": "balance >= :amount",
            "ExpressionAttributeValues": {":amount": {"N": amount.to_string()}},
        }))})
    };
    let updates: Vec<Value> = ACCOUNTS.into_iter().zip(amounts).map(update).collect();
    json!({"TransactItems": updates})
}

fn balances(table: &TestTable) -> Vec<Value> {
    let gets =
        ACCOUNTS.map(|account| json!({"Get": table.request(json!({"Key": key(account, 0)}))}));
    let read = call("TransactGetItems", json!({"TransactItems": gets}));
    let responses = read["Responses"].as_array().expect("responses").iter();
    responses.map(|response| response["Item"]["balance"]["N"].clone()).collect()
}

#[test]
fn a_transaction_applies_all_of_its_writes_or_none() {
    let table = open_accounts("atomic");
    let overdraft = withdrawal_request(&table, [1, 1, 1, 1, 11, 1]);
    let cancellation =
        assert_rejected("TransactWriteItems", overdraft, "TransactionCanceledException");
    assert_eq!(cancellation["CancellationReasons"][0]["Code"], "None");
    assert_eq!(cancellation["CancellationReasons"][4]["Code"], "ConditionalCheckFailed");
    assert_eq!(balances(&table), ["10"; 6]);

    call("TransactWriteItems", withdrawal_request(&table, [1, 2, 3, 4, 5, 6]));
    assert_eq!(balances(&table), ["9", "8", "7", "6", "5", "4"]);
}

#[test]
fn a_client_request_token_deduplicates_a_transaction() {
    let table = open_accounts("tokens");
    let request = |amount| {
        merge_objects(withdrawal_request(&table, [amount; 6]), json!({"ClientRequestToken": "t"}))
    };
    call("TransactWriteItems", request(1));
    call("TransactWriteItems", request(1));
    assert_rejected("TransactWriteItems", request(2), "IdempotentParameterMismatchException");
    assert_eq!(balances(&table), ["9"; 6]);
}

#[test]
fn a_delayed_first_attempt_does_not_commit_after_its_retry_was_cancelled() {
    let table = open_accounts("delayed");
    let request = withdrawal_request(&table, [1, 1, 1, 1, 1, 11]);
    let send_attempt = |id, attempt| {
        let headers = [("amz-sdk-invocation-id", id), ("amz-sdk-request", attempt)];
        send("TransactWriteItems", &request, &headers)
    };
    let cancellation = send_attempt("one", "attempt=2");
    assert_eq!(cancellation.1["CancellationReasons"][5]["Code"], "ConditionalCheckFailed");
    table.put(merge_objects(key("f", 0), json!({"balance": {"N": "30"}})));
    assert_eq!(send_attempt("one", "attempt=1"), cancellation);
    // A new SDK call is evaluated again, and applied once.
    for attempt in ["attempt=1", "attempt=2"] {
        assert_eq!(send_attempt("two", attempt).0, 200);
    }
    assert_eq!(balances(&table), ["9", "9", "9", "9", "9", "19"]);
}
