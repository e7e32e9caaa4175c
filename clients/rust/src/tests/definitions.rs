//! Tests the requests of `ensure_table`.

use hyper::header::IF_NONE_MATCH;

use super::{MockServer, mock_response};
use crate::Client;

#[tokio::test]
async fn failed_creation_continues_with_a_patch_on_the_next_node() {
    for (status, code) in [(412, "precondition_failed"), (503, "overloaded")] {
        let behind = MockServer::new(move |request| match request.header(&IF_NONE_MATCH) {
            Some(_) => mock_response(status, &[], &format!(r#"{{"code":"{code}"}}"#)),
            None => mock_response(404, &[], r#"{"code":"no_such_table"}"#),
        });
        let current = MockServer::new(|_| mock_response(200, &[], "{}"));
        let client = Client::new(&format!("{},{}", behind.url, current.url)).expect("endpoints");
        client.set_preferred_endpoint(0);
        client.ensure_table("t", "{}").await.expect("the table exists");
        assert_eq!(behind.request_lines(), ["PATCH /v1/tables/t", "PUT /v1/tables/t"]);
        assert_eq!(current.request_lines(), ["PATCH /v1/tables/t"]);
    }
}
