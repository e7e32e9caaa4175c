//! Scenarios for complete puts and gets on three nodes, with n = 3 and r = w = 2.

use std::cell::{LazyCell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, RingPosition, TableId};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use super::memory_cluster::{PARTITIONS, TABLE};
use super::{SMALL_VALUE_BYTES, Scenario};

/// Number of items that are written and read in rotation.
const ITEM_COUNT: u64 = 64;

/// A three-node cluster with the table [`TABLE`].
pub trait ItemCluster: 'static {
    /// Starts the nodes, and runs them until they are ready and idle.
    fn start() -> Self;
    /// Executes a request on the first node.
    fn execute(&mut self, request: ItemRequest) -> Response;
}

/// A fixture that starts on first use. The nodes run only during requests, so starting them earlier
/// would let peer connections time out.
pub type SharedFixture<C> = Rc<LazyCell<RefCell<Fixture<C>>>>;

/// A cluster, and the client's causal context for each item.
pub struct Fixture<C> {
    pub cluster: C,
    contexts: Vec<Context>,
    item_counter: u64,
    value: Bytes,
}

impl<C: ItemCluster> Default for Fixture<C> {
    fn default() -> Self {
        let mut fixture = Fixture {
            cluster: C::start(),
            contexts: vec![Context::new(); ITEM_COUNT as usize],
            item_counter: 0,
            value: Bytes::from(vec![b'v'; SMALL_VALUE_BYTES]),
        };
        for _ in 0..ITEM_COUNT {
            let put = fixture.next_put();
            fixture.put(put);
        }
        fixture
    }
}

impl<C: ItemCluster> Fixture<C> {
    fn next_item(&mut self) -> u64 {
        self.item_counter += 1;
        self.item_counter % ITEM_COUNT
    }

    /// Builds a put for the next item, with the context of its previous write.
    fn next_put(&mut self) -> (u64, ItemRequest) {
        let number = self.next_item();
        let operation = ItemOperation::Put {
            client_context: self.contexts[number as usize].clone(),
            value: self.value.clone(),
            content_type: Arc::from("application/json"),
            return_item: false,
        };
        (number, request(TABLE, number, operation))
    }

    fn put(&mut self, (number, request): (u64, ItemRequest)) {
        match self.cluster.execute(request) {
            Response::Written { context } => self.contexts[number as usize] = context,
            other => panic!("not written: {other:?}"),
        }
    }

    /// Builds a get for the next item.
    pub fn next_get(&mut self) -> ItemRequest {
        let number = self.next_item();
        request(TABLE, number, ItemOperation::Get { raw: false })
    }

    fn get(&mut self, request: ItemRequest) -> Response {
        let response = self.cluster.execute(request);
        assert!(matches!(response, Response::Value(_)), "{response:?}");
        response
    }
}

/// Builds a request for a numbered item.
pub fn request(table: &str, number: u64, operation: ItemOperation) -> ItemRequest {
    let name = format!("user:{number:08}");
    ItemRequest {
        table: TableId::from_name(table, 1),
        partition: RingPosition::from_key(table, name.as_bytes()).partition(PARTITIONS),
        key: ItemKey::new(TableId::from_name(table, 1), name.as_bytes(), None),
        operation,
        r: 2,
        w: 2,
        strict_quorum: false,
        timeout_ms: 5_000,
        idempotency: None,
        expires: Default::default(),
    }
}

/// Returns the put and get scenarios of a component.
pub fn scenarios<C: ItemCluster>(component: &str, fixture: &SharedFixture<C>) -> Vec<Scenario> {
    let [put_setup, put_runner, get_setup, get_runner] = [fixture; 4].map(Rc::clone);
    vec![
        // Write each item only once per batch, because each put needs the causal context returned
        // by the item's previous put.
        Scenario::new(
            format!("{component}/put on three"),
            move || put_setup.borrow_mut().next_put(),
            move |put| put_runner.borrow_mut().put(put),
        )
        .with_batch_size(ITEM_COUNT as usize),
        Scenario::new(
            format!("{component}/get on three"),
            move || get_setup.borrow_mut().next_get(),
            move |request| get_runner.borrow_mut().get(request),
        ),
    ]
}
