//! Tests the strict `counter` data type, and that rejected operations have no side effects.

use kinfold_base::clock::SeededRng;
use serde_json::{Value, json};

use super::{etag, item_version};
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, HttpClient, Reply, Request, ResponseExt, item_url};

const TABLE_CONFIG: &str = "[tables.stock]\nconsistency = \"strict\"\nreconciler = \"counter\"\n\
                     expire_after = \"1h\"\n";

fn post_operation(node: &HttpClient, path: &str, operation: &Value) -> Reply {
    node.post(&format!("{path}/operations"), operation.to_string())
}

/// Returns an item's client-visible state: status, metadata headers and value.
fn observable_state(node: &HttpClient, path: &str) -> (u16, Vec<Option<String>>, String) {
    let read = node.get(path);
    let fields = ["etag", "kinfold-version", "kinfold-expires", "content-type"];
    let fields = fields.map(|name| read.header(name).map(str::to_owned));
    let value = if read.status == 200 { read.text() } else { String::new() };
    (read.status.as_u16(), fields.to_vec(), value)
}

#[test]
fn counter_enforces_minimum_and_rejections_change_nothing() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = cluster.client(0);
    let mut rng = SeededRng::from_seed(7);
    let mut small_random = |range: u64| i64::try_from(rng.next_u64() % range).expect("small") - 3;
    for item_number in 0..4 {
        let path = item_url("stock", format!("k{item_number}"));
        let (mut number, mut bound) = (0, None);
        for _ in 0..60 {
            let (operation_kind, amount, min) =
                (small_random(8), small_random(7), small_random(12));
            let mut operation = match operation_kind {
                -3 => json!({"set": amount}),
                -2 => json!({"sub": amount}),
                _ => json!({"add": amount}),
            };
            let new_value = if operation_kind == -3 { amount } else { number + amount };
            let new_bound = match min {
                ..0 => Some(min),
                _ => bound,
            };
            if min < 0 {
                operation["min"] = json!(min);
            }
            let before = observable_state(node, &path);
            let response = post_operation(node, &path, &operation);
            let sets_below_min = operation_kind == -3 && min < 0 && amount < min;
            if operation_kind == -2 || sets_below_min {
                response.assert_error(400, "bad_operation");
            } else if new_bound.is_some_and(|min| new_value < min) {
                response.assert_error(409, "operation_refused");
            } else {
                assert_eq!(
                    response.assert_status(200).json_body(),
                    json!(new_value),
                    "{operation}"
                );
                (number, bound) = (new_value, new_bound);
                continue;
            }
            assert_eq!(observable_state(node, &path), before, "{operation}");
        }
    }
}

#[test]
fn rejection_has_message_and_is_replayed_on_retry() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(TABLE_CONFIG));
    let node = cluster.client(0);
    let path = item_url("stock", "lamp");
    let restock_response =
        post_operation(node, &path, &json!({"set": 1, "min": 0})).assert_status(200);
    let buy = |key: &str| {
        let request = Request::new(hyper::Method::POST, format!("{path}/operations"));
        let request = request.body(r#"{"add":-1}"#);
        node.send(with_header(request, "idempotency-key", key))
    };
    let purchase_response = buy("first").assert_status(200);
    assert!(item_version(&purchase_response) > item_version(&restock_response));
    let rejection = buy("second");
    let problem = rejection.json_body();
    assert_eq!(
        (&problem["detail"], &problem["stored"]),
        (&json!("the counter is 0 and would become -1, but it may not go below 0"), &json!("no"))
    );
    rejection.assert_error(409, "operation_refused");
    // After restocking, both retries still get their original responses.
    post_operation(node, &path, &json!({"add": 1})).assert_status(200);
    buy("second").assert_error(409, "operation_refused");
    let retry = buy("first").assert_status(200);
    assert_eq!((retry.text(), etag(&retry)), (purchase_response.text(), etag(&purchase_response)));
    assert_eq!(node.get(&path).text(), "1");
}

#[test]
fn strict_only_module_is_rejected_for_eventual_tables() {
    let cluster = Cluster::start(
        1,
        ClusterConfig::from_toml("[tables.visits]\nreconciler = \"pn-counter\"\n"),
    );
    let node = cluster.client(0);
    let create_response = node.put("/v1/tables/stock", r#"{"reconciler":"counter"}"#);
    let detail = create_response.json_body()["detail"].to_string();
    assert!(detail.contains("strict tables only") && detail.contains("consistency"), "{detail}");
    create_response.assert_error(422, "invalid_table");
    node.patch("/v1/tables/visits", r#"{"reconciler":"counter"}"#)
        .assert_error(422, "invalid_table");
    let module_info = node.get("/v1/reconcilers/counter").assert_status(200).json_body();
    assert_eq!(
        (&module_info["strict_only"], &module_info["built_in"]),
        (&json!(true), &json!(true))
    );
    // A strict-only module also cannot replace a module that an eventual table uses.
    let module = include_bytes!("../../reconcilers/prebuilt/counter.wasm");
    let upload = Request::put("/v1/reconcilers/pn-counter", &module[..]);
    let upload = upload.content_type("application/wasm").expect("a type");
    node.send(upload).assert_error(422, "invalid_module");
}
