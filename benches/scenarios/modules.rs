//! Scenarios for requests that call a built-in module, on the three nodes of [`super::node`].
//!
//! Each iteration uses its own item, which has never been read. Writes carry an idempotency key, as
//! those of the client libraries do.

use std::cell::{LazyCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use kinfold_causality::context::Context;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use serde_json::{Value, json};

use super::Scenario;
use super::items::{self, ItemCluster};
use super::node::Cluster;
use super::sandbox::BuiltIns;

// Each module has a table of the same name.
const COUNTERS: &str = "pn-counter";
const CARTS: &str = "cart-union";
const SETS: &str = "or-set";

const SET_SIZE: usize = 1000;
const CART_SIZE: usize = 10;
/// Iterations per batch: few, because creating their items is slow under Callgrind.
const BATCH_SIZE: usize = 16;

struct Fixture {
    cluster: Cluster,
    item_count: u64,
}

impl Default for Fixture {
    fn default() -> Self {
        let built_ins = BuiltIns::load(&[COUNTERS, CARTS, SETS]);
        Fixture { cluster: Cluster::start_with_modules(Some(built_ins.into())), item_count: 0 }
    }
}

impl Fixture {
    /// Creates an item with the `setup` writes, and builds a request for it.
    fn prepare(
        &mut self,
        table: &str,
        setup: &[ItemOperation],
        operation: &ItemOperation,
    ) -> ItemRequest {
        self.item_count += 1;
        for (step, write) in setup.iter().enumerate() {
            // Wait for all replicas, so that none of this work is measured.
            let request = ItemRequest { w: 3, ..self.request(table, step, write) };
            self.execute(request);
        }
        self.request(table, setup.len(), operation)
    }

    /// Builds a request for the newest item. `step` is the idempotency key of a write.
    fn request(&self, table: &str, step: usize, operation: &ItemOperation) -> ItemRequest {
        let request = items::request(table, self.item_count, operation.clone());
        let record = IdempotencyRecord::new(&request.key, &step.to_be_bytes(), &[]);
        ItemRequest { idempotency: (!operation.is_read()).then_some(record), ..request }
    }

    fn execute(&mut self, request: ItemRequest) -> Response {
        let response = self.cluster.execute(request);
        assert!(matches!(response, Response::Value(_) | Response::Written { .. }), "{response:?}");
        response
    }
}

fn apply(operation: Value) -> ItemOperation {
    ItemOperation::ApplyOperation {
        operation: operation.to_string().into(),
        minimal_response: true,
        incarnation: None,
    }
}

/// Returns a blind write of a cart that has one product besides the common ones.
fn put_cart(extra_product: &str) -> ItemOperation {
    let mut cart: BTreeMap<String, u64> =
        (0..CART_SIZE).map(|number| (format!("product-{number}"), 1)).collect();
    cart.insert(extra_product.to_owned(), 1);
    ItemOperation::Put {
        client_context: Context::new(),
        value: json!(cart).to_string().into(),
        content_type: "application/json".into(),
        return_item: false,
    }
}

/// Returns the scenarios. Their cluster starts on first use, like an [`items::SharedFixture`].
pub fn scenarios() -> Vec<Scenario> {
    let fixture = Rc::<LazyCell<RefCell<Fixture>>>::default();
    let scenario =
        |name: &str, table: &'static str, setup: Vec<ItemOperation>, operation: ItemOperation| {
            let (preparer, runner) = (Rc::clone(&fixture), Rc::clone(&fixture));
            Scenario::new(
                format!("module/{name} on three"),
                move || preparer.borrow_mut().prepare(table, &setup, &operation),
                move |request| runner.borrow_mut().execute(request),
            )
            .with_batch_size(BATCH_SIZE)
        };
    let get = || ItemOperation::Get { raw: false };
    let increment = || apply(json!({"add": 1}));
    let element = |number: usize| format!("member-{number:010}");
    let elements: Vec<String> = (0..SET_SIZE).map(element).collect();
    vec![
        scenario("counter add", COUNTERS, vec![increment()], increment()),
        scenario("counter get", COUNTERS, vec![increment()], get()),
        scenario("get that merges 3 carts", CARTS, ["x", "y", "z"].map(put_cart).to_vec(), get()),
        scenario(
            &format!("add to a set of {SET_SIZE}"),
            SETS,
            vec![apply(json!({"add_all": elements}))],
            apply(json!({"add": element(SET_SIZE)})),
        ),
    ]
}
