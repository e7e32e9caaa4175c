//! Tests of module operations on strict tables.

use super::*;

#[tokio::test]
async fn concurrent_operations_are_applied_serially() {
    let server = serve_strict_table().await;
    let unsupported_response = server.post(&format!("{ITEM_PATH}/operations"), "1").await;
    unsupported_response.assert_problem(405, "method_not_allowed");
    let definition = r#"{"consistency":"strict","reconciler":"sum"}"#;
    server.put("/v1/tables/orders", &[], definition).await.assert_status(201);
    let item = "/v1/tables/orders/items/k";
    let operations = format!("{item}/operations");
    let increment = |key: &'static str| {
        let key = [("idempotency-key", key)];
        let (server, operations) = (&server, &operations);
        async move { server.send(Method::POST, operations, &key, "1").await }
    };
    let first = increment("a").await;
    assert_eq!((first.status.as_u16(), &*first.body), (200, &b"1"[..]), "{first:?}");
    let concurrent_responses = tokio::join!(increment("b"), increment("c"), increment("d"));
    let numbers = [&concurrent_responses.0, &concurrent_responses.1, &concurrent_responses.2]
        .map(|reply| reply.body.to_vec());
    let numbers: std::collections::BTreeSet<Vec<u8>> = numbers.into_iter().collect();
    assert_eq!(numbers.into_iter().collect::<Vec<_>>(), [b"2", b"3", b"4"]);
    let retry_response = increment("a").await;
    assert_eq!(
        (&retry_response.body, version_headers(&retry_response)),
        (&first.body, version_headers(&first))
    );
    let read = server.get(item).await;
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"4"[..]));

    let rejected_response = server.post(&operations, "{}").await;
    rejected_response.assert_problem(409, "operation_refused");
    assert_eq!(rejected_response.json()["stored"], "no");
    let unmet_precondition = [("if-none-match", "*")];
    let unmet_precondition = server.send(Method::POST, &operations, &unmet_precondition, "1").await;
    unmet_precondition.assert_problem(412, "precondition_failed");
    server.put(item, &[], "7").await.assert_problem(405, "operations_only");
    let (reply, responses) = send_batch(
        &server,
        &[],
        json!([{"operation": {"table": "orders", "partition_key": "k", "body": 5}}]),
    )
    .await;
    assert_eq!((reply.status.as_u16(), &responses[0]["value"]), (200, &json!("9")), "{reply:?}");
    assert_eq!(server.delete(item, &[]).await.status, 204);
    assert_eq!(server.post(&operations, "3").await.body, "3");
}

#[tokio::test]
async fn minimal_response_has_the_version_and_no_body() {
    let server = serve_strict_table().await;
    let definition = r#"{"consistency":"strict","reconciler":"sum"}"#;
    server.put("/v1/tables/orders", &[], definition).await.assert_status(201);
    let operations = "/v1/tables/orders/items/k/operations";
    let (key, prefer) = (("idempotency-key", "a"), ("prefer", "return=minimal"));
    let minimal = server.send(Method::POST, operations, &[key, prefer], "1").await;
    assert_eq!((minimal.status.as_u16(), minimal.body.len()), (204, 0));
    assert!(minimal.has_header("preference-applied"));

    let retry = server.send(Method::POST, operations, &[key], "1").await;
    assert_eq!(retry.body, "1");
    // Only the client that has seen the value gets a context that matches it.
    assert_eq!(version_headers(&retry)[..2], version_headers(&minimal)[..2]);
    assert_ne!(retry.header("kinfold-context"), minimal.header("kinfold-context"));
    let rejected = server.send(Method::POST, operations, &[prefer], "{}").await;
    rejected.assert_problem(409, "operation_refused");
}
