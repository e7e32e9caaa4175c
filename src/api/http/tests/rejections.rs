//! Tests of error responses: the HTTP status, the error code, and whether the write may have been
//! stored.

use http_body_util::BodyExt;
use hyper::Method;
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::message::Rejection;
use serde_json::Value;

use super::serve;
use crate::headers::RECONCILE_ERROR;
use crate::problem::Problem;

#[tokio::test]
async fn rejection_reports_whether_write_may_be_stored() {
    let unmet = |may_be_stored| Rejection::QuorumUnmet { needed: 2, got: 1, may_be_stored };
    let storage_error = Rejection::Storage;
    for (rejection, status, code, stored) in [
        (unmet(true), 504, "quorum_unmet", "maybe"),
        (unmet(false), 503, "quorum_unmet", "no"),
        (Rejection::Overloaded, 503, "overloaded", "no"),
        (Rejection::NotReady("starting".into()), 503, "not_ready", "no"),
        (Rejection::NoSuchTable, 404, "no_such_table", "no"),
        (storage_error(StoreError::Full), 507, "storage_full", "no"),
        (storage_error(StoreError::Overloaded), 503, "overloaded", "no"),
        (storage_error(StoreError::Corrupt("row".into())), 500, "storage_failed", "maybe"),
        (storage_error(StoreError::Io("sync".into())), 500, "storage_failed", "maybe"),
        (Rejection::TooManySiblings { siblings: 9 }, 409, "too_many_siblings", "no"),
        (Rejection::ReconcileFailed("a\nb".into()), 500, "reconcile_failed", "no"),
    ] {
        for method in [Method::PUT, Method::DELETE, Method::GET] {
            let problem = Problem::from(rejection.clone()).for_method(&method);
            let (parts, body) = problem.into_response().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let response: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!((parts.status.as_u16(), &response["code"]), (status, &code.into()));
            // `Retry-After` must only be sent when a retry is safe.
            let has_retry_after = parts.headers.contains_key("retry-after");
            assert_eq!(has_retry_after, status == 503, "{rejection:?}");
            let has_reason = parts.headers.contains_key(RECONCILE_ERROR);
            assert_eq!(has_reason, code == "reconcile_failed");
            let expected = match method {
                Method::GET => Value::Null,
                _ => stored.into(),
            };
            assert_eq!(response["stored"], expected, "{method} {rejection:?}");
        }
    }
    let server = serve().await;
    let reply = server.put("/v1/nowhere", &[], "x").await;
    reply.assert_problem(404, "no_such_path");
    assert_eq!(reply.json()["stored"], "no");
}

#[tokio::test]
async fn errors_that_clients_rewrite_have_fields() {
    let server = serve().await;
    let error = server.get("/v1/tables/raw/items/a?limit=1").await.json();
    assert_eq!(error["unknown_parameter"], "limit");
    let error = server.put("/v1/tables/sorted/items/a", &[], "x").await.json();
    assert_eq!(error["missing_sort_key"], true);
    let batch = r#"{"requests":[{"get":{"table":"sorted","partition_key":"a"}}]}"#;
    let error = server.post("/v1/batch", batch).await.json();
    assert_eq!(error["missing_sort_key"], true);
    let detail = error["request_detail"].as_str().unwrap();
    assert_eq!(error["detail"], format!("request {}: {detail}", error["request"]));
}
