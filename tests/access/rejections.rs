//! Tests what the response to a rejected request reveals, and what the node logs about it.

use hyper::Method;
use serde_json::json;

use super::run_cli_ok;
use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, Reply, Request, ResponseExt, item_url, read_module, wait_until,
};

/// Starts one node that enforces access keys.
pub(super) fn start_secured_node() -> Cluster {
    let cluster = Cluster::prepare(1, ClusterConfig::default());
    run_cli_ok(cluster.dir(), &["access", "init"], &[]);
    let secret = cluster.dir().join("kinfold.secret");
    let access = format!("[access]\nsecret_file = {secret:?}\nmode = \"enforce\"\n");
    let node = &cluster.nodes[0];
    node.configure(&cluster.seeds(), &access);
    node.start_and_wait();
    cluster
}

/// Creates an access key that is named after its permission. Returns its bearer token and its AWS
/// access key id.
pub(super) fn create_key(cluster: &Cluster, allow: &str) -> (String, String) {
    let arguments =
        ["access", "create", allow, "--allow", allow, "--aws", "--secret-file", "kinfold.secret"];
    let endpoint = cluster.nodes[0].endpoint();
    let output = run_cli_ok(cluster.dir(), &arguments, &[("KINFOLD_ENDPOINT", endpoint.as_str())]);
    let mut words = output.split_whitespace();
    let token = words.next().expect("a token");
    let id = words.find_map(|word| word.strip_prefix("AWS_ACCESS_KEY_ID=")).expect("an id");
    (token.to_owned(), id.to_owned())
}

/// Sends a request with a JSON content type and this access key.
pub(super) fn send(cluster: &Cluster, key: &str, request: Request) -> Reply {
    let request = with_header(request, "content-type", "application/json");
    cluster.client(0).send(with_header(request, "authorization", &format!("Bearer {key}")))
}

#[test]
fn dry_run_reports_require_read_permission() {
    let cluster = start_secured_node();
    let (admin, _) = create_key(&cluster, "read,write,define:*");
    let (definer, _) = create_key(&cluster, "define:*");
    let table = "/v1/tables/carts";
    send(&cluster, &admin, Request::put(table, r#"{"reconciler":"cart-union","n":1,"r":1,"w":1}"#))
        .assert_status(201);
    for value in [r#"{"apple":1}"#, r#"{"pear":1}"#] {
        send(&cluster, &admin, Request::put(item_url("carts", "bob"), value)).assert_status(204);
    }
    for (key, may_read) in [(&admin, true), (&definer, false)] {
        let response =
            send(&cluster, key, Request::new(Method::PATCH, table).body(r#"{"reconciler":"lww"}"#));
        let text = response.text();
        response.assert_error(409, "needs_confirm");
        assert_eq!(text.contains("apple") || text.contains("bob"), may_read, "{text}");
    }
}

#[test]
fn counterexample_of_the_audit_requires_read_permission() {
    let cluster = start_secured_node();
    let (admin, _) = create_key(&cluster, "read,write,define,operate,observe:*");
    let (observer, _) = create_key(&cluster, "observe:*");
    let upload =
        Request::put("/v1/reconcilers/orders", read_module("test/mistakes/real_data.wasm"));
    let upload = with_header(upload, "authorization", &format!("Bearer {admin}"));
    cluster.client(0).send(upload).assert_status(201);
    let table = Request::put("/v1/tables/orders", r#"{"reconciler":"orders","n":1}"#);
    send(&cluster, &admin, table).assert_status(201);
    for value in [r#"{"step":1,"refunded":5}"#, r#"{"step":2}"#] {
        send(&cluster, &admin, Request::put(item_url("orders", "bob"), value)).assert_status(204);
    }
    let violation = |key: &str| {
        let response = send(&cluster, key, Request::get("/v1/reconcilers/orders?siblings=true"));
        response.assert_status(200).json_body()["violations"][0].clone()
    };
    wait_until("the audit has run", || violation(&admin)["counterexample"].is_object());
    let redacted = violation(&observer);
    let fields = Vec::from_iter(redacted.as_object().expect("a violation").keys());
    assert_eq!(fields, ["active", "at", "count", "digest", "law", "node", "table"]);

    // The siblings of a table with a data type are states, which also need `define`.
    let (reader, _) = create_key(&cluster, "read,observe:*");
    assert!(violation(&reader)["counterexample"].is_object());
    let switch = Request::new(Method::PATCH, "/v1/tables/orders?confirm=orders");
    send(&cluster, &admin, switch.body(r#"{"reconciler":"json"}"#)).assert_status(200);
    assert!(violation(&admin)["counterexample"].is_object());
    assert_eq!(Vec::from_iter(violation(&reader).as_object().expect("a violation").keys()), fields);
}

#[test]
fn dynamodb_errors_depend_on_the_item_only_with_read_permission() {
    let cluster = start_secured_node();
    let (admin, _) = create_key(&cluster, "read,write,define:*");
    let (writer, _) = create_key(&cluster, "write:*");
    let call = |key: &str, operation: &str, body: &serde_json::Value| {
        let request = Request::post("/v1/dynamodb", body.to_string());
        send(
            &cluster,
            key,
            with_header(request, "x-amz-target", &format!("DynamoDB_20120810.{operation}")),
        )
    };
    let table = json!({
        "TableName": "money", "BillingMode": "PAY_PER_REQUEST",
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
    });
    call(&admin, "CreateTable", &table).assert_status(200);
    let update = json!({
        "TableName": "money", "Key": {"id": {"S": "k"}}, "UpdateExpression": "SET a = a + a",
    });
    let transaction = json!({"TransactItems": [{"Update": update}]});
    for (operation, body) in [("UpdateItem", update), ("TransactWriteItems", transaction)] {
        for (key, may_read) in [(&admin, true), (&writer, false)] {
            let [wrong_type, overflow] = [json!({"S": "x"}), json!({"N": "9e125"})].map(|value| {
                let put = json!({"TableName": "money", "Item": {"id": {"S": "k"}, "a": value}});
                call(&admin, "PutItem", &put).assert_status(200);
                call(key, operation, &body).assert_status(400).text()
            });
            assert_eq!(wrong_type != overflow, may_read, "{wrong_type} {overflow}");
        }
    }
}

#[test]
fn invalid_signature_is_rejected_before_parsing_and_logged_with_its_key() {
    let cluster = start_secured_node();
    let (_, id) = create_key(&cluster, "read:carts");
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={id}/20200101/x/dynamodb/aws4_request, SignedHeaders=host, \
         Signature=00"
    );
    let request = with_header(Request::post("/", "not JSON"), "authorization", &authorization);
    let request = with_header(request, "content-type", "application/json");
    let request = with_header(request, "x-amz-date", "20200101T000000Z");
    let text = cluster.client(0).send(request).text();
    assert!(text.contains("InvalidSignatureException"), "{text}");
    wait_until("the log names the key", || {
        let log = cluster.nodes[0].log_text();
        log.lines().any(|line| line.contains("invalid signature") && line.contains("read:carts"))
    });
}

#[test]
fn small_unsigned_request_gets_errors_in_the_same_order_as_on_aws() {
    let cluster = start_secured_node();
    for (operation, body, expected) in [
        ("Unknown", "not JSON".to_owned(), "SerializationException"),
        ("Unknown", "{}".to_owned(), "UnknownOperationException"),
        ("ListTables", "{}".to_owned(), "MissingAuthenticationTokenException"),
        ("Unknown", "not JSON".repeat(1_000), "MissingAuthenticationTokenException"),
    ] {
        let request = with_header(Request::post("/", body), "content-type", "application/json");
        let target = format!("DynamoDB_20120810.{operation}");
        let text = cluster.client(0).send(with_header(request, "x-amz-target", &target)).text();
        assert!(text.contains(expected), "{text}");
    }
}
