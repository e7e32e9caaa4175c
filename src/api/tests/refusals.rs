//! Tests of error responses: the HTTP status, the error code, and whether the write may have been
//! stored.

use http_body_util::BodyExt;
use hyper::Method;
use serde_json::Value;

use super::serve;
use crate::headers::RECONCILE_ERROR;
use crate::problem::Problem;
use crate::protocol::effect::StoreError;
use crate::protocol::message::Refusal;

#[tokio::test]
async fn a_refusal_says_whether_a_write_may_be_stored() {
    let unmet = |may_be_stored| Refusal::QuorumUnmet { needed: 2, got: 1, may_be_stored };
    let of_disk = Refusal::Storage;
    for (refusal, status, code, stored) in [
        (unmet(true), 504, "quorum_unmet", "maybe"),
        (unmet(false), 503, "quorum_unmet", "no"),
        (Refusal::Overloaded, 503, "overloaded", "no"),
        (Refusal::NotReady("starting".into()), 503, "not_ready", "no"),
        (Refusal::NoSuchTable, 404, "no_such_table", "no"),
        (of_disk(StoreError::Full), 507, "storage_full", "no"),
        (of_disk(StoreError::Overloaded), 503, "overloaded", "no"),
        (of_disk(StoreError::Corrupt("row".into())), 500, "storage_failed", "maybe"),
        (of_disk(StoreError::Io("sync".into())), 500, "storage_failed", "maybe"),
        (Refusal::TooManySiblings { siblings: 9 }, 409, "too_many_siblings", "no"),
        (Refusal::ReconcileFailed("a\nb".into()), 500, "reconcile_failed", "no"),
    ] {
        for method in [Method::PUT, Method::DELETE, Method::GET] {
            let problem = Problem::from(refusal.clone()).to(&method);
            let (parts, body) = problem.into_response().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            let told: Value = serde_json::from_slice(&body).unwrap();
            assert_eq!((parts.status.as_u16(), &told["code"]), (status, &code.into()));
            // `Retry-After` must only be sent when a retry is safe.
            let may_repeat = parts.headers.contains_key("retry-after");
            assert_eq!(may_repeat, status == 503, "{refusal:?}");
            let has_reason = parts.headers.contains_key(RECONCILE_ERROR);
            assert_eq!(has_reason, code == "reconcile_failed");
            let expected = match method {
                Method::GET => Value::Null,
                _ => stored.into(),
            };
            assert_eq!(told["stored"], expected, "{method} {refusal:?}");
        }
    }
    let server = serve().await;
    let reply = server.put("/v1/nowhere", &[], "x").await;
    reply.problem(404, "no_such_path");
    assert_eq!(reply.json()["stored"], "no");
}
