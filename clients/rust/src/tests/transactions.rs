//! Tests the commit requests and retries of client transactions.

use hyper::header::{CONTENT_TYPE, ETAG};

use super::*;
use crate::headers::{CONTEXT, SIBLINGS, VERSION};
use crate::{Client, ClientError, ErrorKind, Transaction};

const NOT_DONE: &str = r#"{"status":424,"code":"not_done","detail":"not done"}"#;
const CHANGED: &str = r#"{"status":412,"code":"precondition_failed","detail":"changed"}"#;

fn refused(answers: &[&str]) -> Response<Full<Bytes>> {
    let answers = answers.join(",");
    let body = format!(r#"{{"code":"transaction_refused","detail":"no","answers":[{answers}]}}"#);
    answer(409, &[], &body)
}

/// Starts a server that holds the single item `a`, returns `responses` for the first commits and
/// then succeeds.
fn server(said: Vec<Response<Full<Bytes>>>) -> (Client, Mock) {
    let said = Mutex::new(said.into_iter());
    let server = Mock::new(move |asked| match &*asked.line {
        "POST /v1/transaction" => {
            let next = said.lock().expect("no panic").next();
            next.unwrap_or_else(|| answer(200, &[], r#"{"answers":[]}"#))
        }
        line if line.ends_with("/items/a") => {
            let headers = [
                (CONTENT_TYPE, "application/json"),
                (ETAG, "\"7\""),
                (VERSION, "7"),
                (CONTEXT, "c"),
                (SIBLINGS, "1"),
            ];
            answer(200, &headers, "5")
        }
        _ => answer(404, &[], r#"{"code":"not_found"}"#),
    });
    (Client::new(&server.url).expect("an endpoint"), server)
}

async fn take_one(t: &mut Transaction) -> Result<(), ClientError> {
    let item = t.get("t", "a").await?;
    let value = item.values().next().expect("it is there").json::<u64>()?;
    assert_eq!(t.get("t", "b").await?.values().count(), 0);
    t.put("t", "a", (value - 1).to_string(), "application/json");
    t.operate("t", "c", r#"{"add":1}"#)
}

fn sent(server: &Mock) -> Vec<String> {
    let asked = server.asked().into_iter();
    let transactions = asked.filter(|asked| asked.line == "POST /v1/transaction");
    let bodies = transactions.map(|asked| String::from_utf8_lossy(&asked.body).into_owned());
    bodies.collect()
}

#[tokio::test]
async fn what_was_read_must_still_be_so() {
    let (client, server) = server(vec![refused(&[CHANGED, NOT_DONE, NOT_DONE])]);
    // Spawn a task, as services do, to check that the future is `Send`.
    let task = tokio::spawn(async move { client.transact(take_one).await });
    task.await.expect("no panic").expect("it is done");
    let put = r#"{"put":{"table":"t","partition_key_base64":"YQ==","value":4,"content_type":"application/json","if_match":"\"7\""}}"#;
    let operate = r#"{"operation":{"table":"t","partition_key_base64":"Yw==","body":{"add":1}}}"#;
    let check = r#"{"check":{"table":"t","partition_key_base64":"Yg==","if_none_match":"*"}}"#;
    let expected = format!(r#"{{"requests":[{put},{operate},{check}]}}"#);
    assert_eq!(sent(&server), [expected.clone(), expected]);
}

#[tokio::test]
async fn what_would_fail_again_is_an_error() {
    let always = || refused(&[CHANGED, NOT_DONE, NOT_DONE]);
    let (client, server_) = server((0..5).map(|_| always()).collect());
    let error = client.transact(take_one).await.expect_err("others were faster");
    assert_eq!(error.kind(), ErrorKind::PreconditionFailed);
    assert_eq!(sent(&server_).len(), 5);

    let (client, server_) = server(vec![refused(&[CHANGED])]);
    let insert = async |t: &mut Transaction| {
        t.insert("t", "a", "1", "text/plain");
        Ok(())
    };
    let error = client.transact(insert).await.expect_err("it is there");
    assert_eq!(error.kind(), ErrorKind::PreconditionFailed);
    assert_eq!(sent(&server_).len(), 1);

    let forbidden = r#"{"status":409,"code":"operation_refused","detail":"below zero"}"#;
    let (client, _server) = server(vec![refused(&[NOT_DONE, forbidden, NOT_DONE])]);
    let error = client.transact(take_one).await.expect_err("it is forbidden");
    assert_eq!(error.kind(), ErrorKind::OperationRefused);
}
