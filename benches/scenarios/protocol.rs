//! Microbenchmarks for the protocol: ring operations, and complete puts and gets on three state
//! machines.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, NodeId, Partition, RingPosition, TableId};
use kinfold_cluster::layout::{Layout, PlacementCandidate};
use kinfold_cluster::ring::Ring;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use super::memory_cluster::{MemoryCluster, TABLE};
use super::{SMALL_VALUE_BYTES, Scenario};

/// Number of ring partitions; the same as the production default.
const PARTITIONS: u32 = 256;
/// Number of items that are written and read in rotation.
const ITEM_COUNT: u64 = 64;

/// Three protocol state machines, and the client's causal context for each item.
struct ProtocolFixture {
    cluster: MemoryCluster,
    contexts: Vec<Context>,
    item_counter: u64,
    value: Bytes,
}

impl ProtocolFixture {
    fn new() -> ProtocolFixture {
        let mut fixture = ProtocolFixture {
            cluster: MemoryCluster::with_three_nodes(PARTITIONS),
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

    fn next_item(&mut self) -> u64 {
        self.item_counter += 1;
        self.item_counter % ITEM_COUNT
    }

    fn request(&self, number: u64, operation: ItemOperation) -> ItemRequest {
        let name = format!("user:{number:08}");
        ItemRequest {
            table: TableId::from_name(TABLE, 1),
            partition: RingPosition::from_key(TABLE, name.as_bytes()).partition(PARTITIONS),
            key: ItemKey::new(TableId::from_name(TABLE, 1), name.as_bytes(), None),
            operation,
            r: 2,
            w: 2,
            strict_quorum: false,
            timeout_ms: 5_000,
            idempotency: None,
            expires_at_us: None,
        }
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
        (number, self.request(number, operation))
    }

    fn put(&mut self, (number, request): (u64, ItemRequest)) {
        match self.cluster.execute(0, request) {
            Response::Written { context } => self.contexts[number as usize] = context,
            other => panic!("not written: {other:?}"),
        }
    }

    fn next_get(&mut self) -> ItemRequest {
        let number = self.next_item();
        self.request(number, ItemOperation::Get { raw: false })
    }

    fn get(&mut self, request: ItemRequest) -> Response {
        let response = self.cluster.execute(0, request);
        assert!(matches!(response, Response::Value(_)), "{response:?}");
        response
    }
}

/// Returns scenarios for a complete put and get with n = 3 and r = w = 2. The cost is the total
/// over three state machines and their in-memory stores.
pub fn state_machine_scenarios() -> Vec<Scenario> {
    let fixture = Rc::new(RefCell::new(ProtocolFixture::new()));
    let (put_setup, put_runner, get_setup, get_runner) =
        (fixture.clone(), fixture.clone(), fixture.clone(), fixture);
    vec![
        // Write each item only once per batch, because each put needs the causal context returned
        // by the item's previous put.
        Scenario::new(
            "machine/put on three",
            move || put_setup.borrow_mut().next_put(),
            move |put| put_runner.borrow_mut().put(put),
        )
        .with_batch_size(ITEM_COUNT as usize),
        Scenario::new(
            "machine/get on three",
            move || get_setup.borrow_mut().next_get(),
            move |request| get_runner.borrow_mut().get(request),
        ),
    ]
}

/// Returns layout candidates spread over five zones and three weights.
fn candidates(nodes: usize) -> Vec<PlacementCandidate> {
    (0..nodes)
        .map(|number| PlacementCandidate {
            node: NodeId::from_name(&format!("n{number}")),
            weight_milli: 1000 + 500 * (number as u32 % 3),
            zone: Arc::from(format!("z{}", number % 5)),
        })
        .collect()
}

/// Computes a layout for the given numbers of nodes and partitions.
fn layout(nodes: usize, partitions: u32) -> Layout {
    let members = candidates(nodes);
    Layout::bootstrap(partitions, 3, members[0].clone()).next(&members)
}

/// Returns scenarios that build and query a ring of 1,000 nodes and 65,536 partitions.
pub fn ring_scenarios() -> Vec<Scenario> {
    let layout = Arc::new(layout(1_000, 65_536));
    let ring = Ring::new(layout.clone());
    let mut partition = 0;
    vec![
        Scenario::new(
            "ring/build, 1,000 nodes, 65,536 partitions",
            move || layout.clone(),
            Ring::new,
        )
        .with_batch_size(4),
        Scenario::new(
            "ring/preference list, 1,000 nodes, 65,536 partitions",
            || (),
            move |()| {
                // A large odd stride visits every partition without cache locality.
                partition = (partition + 40_503) % 65_536;
                ring.preference_list(Partition(partition)).len()
            },
        ),
    ]
}
