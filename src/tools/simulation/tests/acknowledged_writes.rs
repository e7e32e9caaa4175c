//! Concurrent operations neither undo an acknowledged write nor leave an item that rejects its repair.

use kinfold_causality::context::Context;
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_protocol::editing::DocumentEdit;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use serde_json::{Value, json};

use super::item_cluster::{self, add_one, execute, final_value, isolate, operation, text};
use crate::Simulation;

const TABLE: &str = "items";
const HOUR_US: u64 = 3_600_000_000;

/// A client of one item, which can use the nodes on both sides of a partition.
struct Client {
    sim: Simulation,
}

impl Client {
    fn new(seed: u64, table: Value) -> Self {
        let sim = item_cluster::start(seed, item_cluster::settings(seed, 3), &[(TABLE, table)]);
        Client { sim }
    }

    /// Sends a request that needs no other node, and waits until it has been replicated.
    fn send(&mut self, node: usize, operation: ItemOperation, expires: Option<u64>) -> Response {
        // With an idempotency key, some types would forward the request to the first primary.
        let customize = |request| ItemRequest {
            r: 1,
            w: 1,
            expires: expires.into(),
            idempotency: None,
            ..request
        };
        let response = execute(&mut self.sim, (node, TABLE), (0, operation), customize);
        self.sim.run(50);
        response
    }

    /// Adds 1 for each of `expiries`.
    fn add(&mut self, node: usize, expiries: &[Option<u64>]) {
        for expires in expiries {
            text(self.send(node, add_one(), *expires));
        }
    }

    fn expiry_on(&mut self, node: usize) -> Option<u64> {
        match self.send(node, ItemOperation::Get { raw: false }, None) {
            Response::Value(value) => value.expires_at_us,
            other => panic!("{other:?}"),
        }
    }

    /// Saves a text as the copy that `context` describes, and returns the new copy's context.
    fn save(&mut self, body: &'static str, client_context: Context) -> Context {
        let (body, is_full_document, minimal_response) = (body.into(), true, true);
        let edit = DocumentEdit {
            body,
            is_full_document,
            client_context,
            minimal_response,
            is_replacement: false,
        };
        match self.send(0, ItemOperation::Edit(edit), None) {
            Response::Written { context } => context,
            other => panic!("{other:?}"),
        }
    }

    /// Deletes the item, and returns whether it is gone.
    fn delete(&mut self, context: Context) -> bool {
        self.send(0, ItemOperation::Delete { client_context: Some(context) }, None);
        matches!(self.send(0, ItemOperation::Get { raw: false }, None), Response::Absent { .. })
    }
}

#[test]
fn only_an_operation_that_sets_the_expiry_changes_it() {
    let never = Some(NEVER_EXPIRES_US);
    let [short, long] = [1, 2].map(|hours| Some(crate::clocks::START_TIME_US + hours * HOUR_US));
    // The expiries of the operations before a partition, and on each of its sides.
    let cases: [([&[Option<u64>]; 3], _); 8] = [
        ([&[], &[short], &[None]], short),
        ([&[None], &[short, None], &[None, None]], short),
        ([&[never], &[short], &[None]], short),
        ([&[long], &[short], &[None]], short),
        ([&[short], &[long], &[None]], long),
        ([&[short], &[never], &[None]], None),
        // Of two concurrent changes, the later expiry wins.
        ([&[None], &[short], &[long, None]], long),
        ([&[short], &[short], &[never]], None),
    ];
    for (seed, ([before, one_side, other_side], expected)) in (0..).zip(cases) {
        for sides in [[(0, one_side), (1, other_side)], [(0, other_side), (1, one_side)]] {
            let mut client = Client::new(seed, json!({"reconciler": "pn-counter"}));
            client.add(2, before);
            isolate(&mut client.sim, 0);
            for (node, expiries) in sides {
                client.add(node, expiries);
            }
            final_value(&mut client.sim, TABLE);
            assert_eq!(client.expiry_on(0), expected, "case {seed}, with siblings");
            client.add(2, &[None]);
            assert_eq!(client.expiry_on(1), expected, "case {seed}, after a merge");
        }
    }
}

#[test]
fn merged_item_accepts_operations_that_worsen_no_violation() {
    let counter = [(r#"{"add":-1}"#, false), (r#"{"add":1}"#, true), (r#"{"add":1}"#, true)];
    let set = [
        (r#"{"add":7}"#, false),
        (r#"{"remove":1}"#, true),
        (r#"{"add":1}"#, false),
        (r#"{"remove":2}"#, true),
    ];
    let cases = [
        (
            "pn-counter",
            json!({"minimum": 0}),
            [r#"{"add":2}"#, r#"{"add":-2}"#, r#"{"add":-2}"#],
            &counter[..],
            "0",
        ),
        (
            "or-set",
            json!({"maxItems": 3}),
            [r#"{"add":1}"#, r#"{"add_all":[2,3]}"#, r#"{"add_all":[4,5]}"#],
            &set,
            "[3,4,5]",
        ),
    ];
    for (module, schema, [first, one, other], steps, repaired) in cases {
        let mut client = Client::new(0, json!({"reconciler": module, "json_schema": schema}));
        text(client.send(0, operation(first), None));
        isolate(&mut client.sim, 0);
        text(client.send(0, operation(one), None));
        text(client.send(1, operation(other), None));
        final_value(&mut client.sim, TABLE);

        // The first step is repeated on the repaired item.
        for (body, is_accepted) in steps.iter().chain(&steps[..1]) {
            let response = client.send(0, operation(body), None);
            let is_invalid = matches!(response, Response::Rejected(Rejection::ValueRejected(_)));
            assert_eq!(!is_invalid, *is_accepted, "{module}, {body}: {response:?}");
        }
        assert_eq!(final_value(&mut client.sim, TABLE), repaired);
    }
}

#[test]
fn context_of_a_save_deletes_no_text_that_its_client_has_not_seen() {
    let mut client = Client::new(0, json!({"reconciler": "text"}));
    let created = client.save("one", Context::new());
    client.save("one two", created.clone());
    let without_two = client.save("zero one", created);
    assert!(!client.delete(without_two));
    assert_eq!(final_value(&mut client.sim, TABLE), "zero one two");

    let everything = client.sim.stored_state(0, TABLE, item_cluster::KEY).context().clone();
    assert!(client.delete(everything));
    let recreated = client.save("three", Context::new());
    assert!(client.delete(recreated));
}
