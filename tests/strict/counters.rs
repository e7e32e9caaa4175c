//! Tests the strict `counter` data type, and that rejected operations have no side effects.

use kinfold::clock::Dice;
use serde_json::{Value, json};

use super::{tag, version};
use crate::common::http::with;
use crate::common::{Cluster, Expect, Http, Plan, Reply, Request, item};

const STOCK: &str = "[tables.stock]\nconsistency = \"strict\"\nreconciler = \"counter\"\n\
                     expire_after = \"1h\"\n";

fn operate(node: &Http, path: &str, operation: &Value) -> Reply {
    node.post(&format!("{path}/operations"), operation.to_string())
}

/// Returns an item's client-visible state: status, metadata headers and value.
fn seen(node: &Http, path: &str) -> (u16, Vec<Option<String>>, String) {
    let read = node.get(path);
    let fields = ["etag", "kinfold-version", "kinfold-expires", "content-type"];
    let fields = fields.map(|name| read.header(name).map(str::to_owned));
    let value = if read.status == 200 { read.text() } else { String::new() };
    (read.status.as_u16(), fields.to_vec(), value)
}

#[test]
fn a_counter_keeps_its_bound_and_a_refusal_leaves_nothing() {
    let cluster = Cluster::start(1, Plan::with(STOCK));
    let node = cluster.at(0);
    let mut dice = Dice::from_seed(7);
    let mut small = |below: u64| i64::try_from(dice.next_u64() % below).expect("small") - 3;
    for item_number in 0..4 {
        let path = item("stock", format!("k{item_number}"));
        let (mut number, mut bound) = (0, None);
        for _ in 0..60 {
            let (how, amount, min) = (small(8), small(7), small(12));
            let mut operation = match how {
                -3 => json!({"set": amount}),
                -2 => json!({"sub": amount}),
                _ => json!({"add": amount}),
            };
            let after = if how == -3 { amount } else { number + amount };
            let wanted = match min {
                ..0 => Some(min),
                _ => bound,
            };
            if min < 0 {
                operation["min"] = json!(min);
            }
            let before = seen(node, &path);
            let answer = operate(node, &path, &operation);
            let own_bound_is_broken = how == -3 && min < 0 && amount < min;
            if how == -2 || own_bound_is_broken {
                answer.refused(400, "bad_operation");
            } else if wanted.is_some_and(|min| after < min) {
                answer.refused(409, "operation_refused");
            } else {
                assert_eq!(answer.is(200).document(), json!(after), "{operation}");
                (number, bound) = (after, wanted);
                continue;
            }
            assert_eq!(seen(node, &path), before, "{operation}");
        }
    }
}

#[test]
fn a_refusal_is_told_in_words_and_again_when_it_is_sent_again() {
    let cluster = Cluster::start(1, Plan::with(STOCK));
    let node = cluster.at(0);
    let path = item("stock", "lamp");
    let filled = operate(node, &path, &json!({"set": 1, "min": 0})).is(200);
    let buy = |key: &str| {
        let request = Request::new(hyper::Method::POST, format!("{path}/operations"));
        let request = request.body(r#"{"add":-1}"#);
        node.send(with(request, "idempotency-key", key))
    };
    let bought = buy("first").is(200);
    assert!(version(&bought) > version(&filled));
    let refused = buy("second");
    let problem = refused.document();
    assert_eq!(
        (&problem["detail"], &problem["stored"]),
        (&json!("the counter is 0 and would become -1, but it may not go below 0"), &json!("no"))
    );
    refused.refused(409, "operation_refused");
    // After restocking, both retries still get their original responses.
    operate(node, &path, &json!({"add": 1})).is(200);
    buy("second").refused(409, "operation_refused");
    let again = buy("first").is(200);
    assert_eq!((again.text(), tag(&again)), (bought.text(), tag(&bought)));
    assert_eq!(node.get(&path).text(), "1");
}

#[test]
fn a_module_for_strict_tables_is_refused_to_others() {
    let cluster = Cluster::start(1, Plan::with("[tables.visits]\nreconciler = \"pn-counter\"\n"));
    let node = cluster.at(0);
    let made = node.put("/v1/tables/stock", r#"{"reconciler":"counter"}"#);
    let says = made.document()["detail"].to_string();
    assert!(says.contains("strict tables only") && says.contains("consistency"), "{says}");
    made.refused(422, "invalid_table");
    let changed = Request::new(hyper::Method::PATCH, "/v1/tables/visits");
    let changed = node.send(changed.body(r#"{"reconciler":"counter"}"#));
    changed.refused(422, "invalid_table");
    let shown = node.get("/v1/reconcilers/counter").is(200).document();
    assert_eq!((&shown["strict_only"], &shown["built_in"]), (&json!(true), &json!(true)));
    // A strict-only module also cannot replace a module that an eventual table uses.
    let module = include_bytes!("../../reconcilers/prebuilt/counter.wasm");
    let upload = Request::put("/v1/reconcilers/pn-counter", &module[..]);
    let upload = upload.content_type("application/wasm").expect("a type");
    node.send(upload).refused(422, "invalid_module");
}
