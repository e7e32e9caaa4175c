//! Tests of module operations on strict tables.

use super::*;

#[tokio::test]
async fn a_data_type_carries_operations_out_one_after_the_other() {
    let server = serve_strict().await;
    let not_one = server.post(&format!("{ITEM}/operations"), "1").await;
    not_one.problem(405, "method_not_allowed");
    let sums = r#"{"consistency":"strict","reconciler":"sum"}"#;
    let made = server.put("/v1/tables/orders", &[], sums).await;
    assert_eq!(made.status, 201, "{made:?}");
    let item = "/v1/tables/orders/items/k";
    let operations = format!("{item}/operations");
    let next = |key: &'static str| {
        let key = [("idempotency-key", key)];
        let (server, operations) = (&server, &operations);
        async move { server.send(Method::POST, operations, &key, "1").await }
    };
    let first = next("a").await;
    assert_eq!((first.status.as_u16(), &*first.body), (200, &b"1"[..]), "{first:?}");
    let at_once = tokio::join!(next("b"), next("c"), next("d"));
    let numbers = [&at_once.0, &at_once.1, &at_once.2].map(|reply| reply.body.to_vec());
    let numbers: std::collections::BTreeSet<Vec<u8>> = numbers.into_iter().collect();
    assert_eq!(numbers.into_iter().collect::<Vec<_>>(), [b"2", b"3", b"4"]);
    let again = next("a").await;
    assert_eq!((&again.body, state(&again)), (&first.body, state(&first)));
    let read = server.get(item).await;
    assert_eq!((read.status.as_u16(), &*read.body), (200, &b"4"[..]));

    let refused = server.post(&operations, "{}").await;
    refused.problem(409, "operation_refused");
    assert_eq!(refused.json()["stored"], "no");
    let unmet = [("if-none-match", "*")];
    let unmet = server.send(Method::POST, &operations, &unmet, "1").await;
    unmet.problem(412, "precondition_failed");
    server.put(item, &[], "7").await.problem(405, "operations_only");
    let (reply, answers) = batch(
        &server,
        &[],
        json!([{"operation": {"table": "orders", "partition_key": "k", "body": 5}}]),
    )
    .await;
    assert_eq!((reply.status.as_u16(), &answers[0]["value"]), (200, &json!("9")), "{reply:?}");
    assert_eq!(server.delete(item, &[]).await.status, 204);
    assert_eq!(server.post(&operations, "3").await.body, "3");
}
