//! Tests the commit requests and retries of client transactions.

use hyper::header::{CONTENT_TYPE, ETAG};

use super::*;
use crate::headers::{CONTEXT, SIBLINGS, VERSION};
use crate::{Client, ClientError, ErrorKind, Transaction};

const NOT_APPLIED_RESULT: &str = r#"{"status":424,"code":"not_done","detail":"not done"}"#;
const CONFLICT_RESULT: &str = r#"{"status":412,"code":"precondition_failed","detail":"changed"}"#;

fn abort_response(results: &[&str]) -> Response<Full<Bytes>> {
    let results = results.join(",");
    let body = format!(r#"{{"code":"transaction_refused","detail":"no","answers":[{results}]}}"#);
    mock_response(409, &[], &body)
}

/// Starts a server that holds the single item `a`, returns `responses` for the first commits and
/// then succeeds.
fn start_server(responses: Vec<Response<Full<Bytes>>>) -> (Client, MockServer) {
    let responses = Mutex::new(responses.into_iter());
    let server = MockServer::new(move |received| match &*received.request_line {
        "POST /v1/transaction" => {
            let next = responses.lock().expect("no panic").next();
            let body: serde_json::Value = serde_json::from_slice(&received.body).expect("JSON");
            let count = body["requests"].as_array().expect("requests").len();
            let results = vec![r#"{"status":204}"#; count].join(",");
            next.unwrap_or_else(|| {
                mock_response(200, &[], &format!(r#"{{"answers":[{results}]}}"#))
            })
        }
        line if line.ends_with("/items/a") => {
            let headers = [
                (CONTENT_TYPE, "application/json"),
                (ETAG, "\"7\""),
                (VERSION, "7"),
                (CONTEXT, "c"),
                (SIBLINGS, "1"),
            ];
            mock_response(200, &headers, "5")
        }
        _ => mock_response(404, &[], r#"{"code":"not_found"}"#),
    });
    (Client::new(&server.url).expect("an endpoint"), server)
}

async fn transfer_one(transaction: &mut Transaction) -> Result<(), ClientError> {
    let item = transaction.get("t", "a").await?;
    let value = item.values().next().expect("item exists").json::<u64>()?;
    assert_eq!(transaction.get("t", "b").await?.values().count(), 0);
    transaction.put("t", "a", (value - 1).to_string(), "application/json");
    transaction.operate("t", "c", r#"{"add":1}"#)
}

fn commit_bodies(server: &MockServer) -> Vec<String> {
    let received = server.requests().into_iter();
    let transactions = received.filter(|received| received.request_line == "POST /v1/transaction");
    let bodies = transactions.map(|received| String::from_utf8_lossy(&received.body).into_owned());
    bodies.collect()
}

#[tokio::test]
async fn commit_validates_read_set_and_retries_on_conflict() {
    let (client, server) = start_server(vec![abort_response(&[
        CONFLICT_RESULT,
        NOT_APPLIED_RESULT,
        NOT_APPLIED_RESULT,
    ])]);
    // Spawn a task, as services do, to check that the future is `Send`.
    let task = tokio::spawn(async move { client.transact(transfer_one).await });
    task.await.expect("no panic").expect("transaction commits");
    let put = r#"{"put":{"table":"t","partition_key_base64":"YQ==","value":4,"content_type":"application/json","expires":"keep","if_match":"\"7\""}}"#;
    let operate = r#"{"operation":{"table":"t","partition_key_base64":"Yw==","body":{"add":1}}}"#;
    let check = r#"{"check":{"table":"t","partition_key_base64":"Yg==","if_none_match":"*"}}"#;
    let expected = format!(r#"{{"requests":[{put},{operate},{check}]}}"#);
    assert_eq!(commit_bodies(&server), [expected.clone(), expected]);
}

#[tokio::test]
async fn persistent_conflicts_and_rejections_are_errors() {
    let conflict = || abort_response(&[CONFLICT_RESULT, NOT_APPLIED_RESULT, NOT_APPLIED_RESULT]);
    let (client, mock) = start_server((0..5).map(|_| conflict()).collect());
    let error = client.transact(transfer_one).await.expect_err("every attempt conflicts");
    assert_eq!(error.kind(), ErrorKind::PreconditionFailed);
    assert_eq!(commit_bodies(&mock).len(), 5);

    let (client, mock) = start_server(vec![abort_response(&[CONFLICT_RESULT])]);
    let insert = async |transaction: &mut Transaction| {
        transaction.insert("t", "a", "1", "text/plain");
        Ok(())
    };
    let error = client.transact(insert).await.expect_err("item already exists");
    assert_eq!(error.kind(), ErrorKind::PreconditionFailed);
    assert_eq!(commit_bodies(&mock).len(), 1);

    let rejected_result = r#"{"status":409,"code":"operation_refused","detail":"below zero"}"#;
    let (client, _server) = start_server(vec![abort_response(&[
        NOT_APPLIED_RESULT,
        rejected_result,
        NOT_APPLIED_RESULT,
    ])]);
    let error = client.transact(transfer_one).await.expect_err("operation is rejected");
    assert_eq!(error.kind(), ErrorKind::OperationRefused);
}

#[tokio::test]
async fn insert_of_item_read_as_present_fails_once_reads_are_validated() {
    let (client, server) = start_server(vec![abort_response(&[CONFLICT_RESULT])]);
    let insert = async |transaction: &mut Transaction| {
        transaction.get("t", "a").await?;
        transaction.insert("t", "a", "1", "text/plain");
        Ok(())
    };
    let result = client.transact(insert).await;
    let check = r#"{"requests":[{"check":{"table":"t","partition_key_base64":"YQ==","if_match":"\"7\""}}]}"#;
    assert_eq!(commit_bodies(&server), [check, check]);
    assert_eq!(result.expect_err("the item exists").kind(), ErrorKind::PreconditionFailed);
}

#[tokio::test]
async fn stale_read_is_retried_even_if_an_insert_also_failed() {
    let (client, _server) = start_server(vec![abort_response(&[CONFLICT_RESULT, CONFLICT_RESULT])]);
    let insert = async |transaction: &mut Transaction| {
        transaction.get("t", "a").await?;
        transaction.insert("t", "b", "1", "text/plain");
        Ok(())
    };
    client.transact(insert).await.expect("the second run commits");
}
