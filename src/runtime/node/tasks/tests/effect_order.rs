//! Tests that inputs and store writes keep their order when several threads step the state machine.

use std::thread;

use kinfold_protocol::effect::{StoreError, StoreRequest};
use kinfold_store::{ReplyCallback, StoreStats};
use kinfold_strict::storage::StoredNode;

use super::*;

/// A store that records the order of its writes, and lets other threads run just before each.
struct RecordingStore {
    store: MemoryStore,
    written_keys: Mutex<Vec<ItemKey>>,
}

impl Store for RecordingStore {
    fn submit(&self, request: StoreRequest, callback: ReplyCallback) {
        if let StoreRequest::Update { key, .. } = &request {
            thread::yield_now();
            lock(&self.written_keys).push(key.clone());
        }
        self.store.submit(request, callback);
    }

    fn incarnation(&self) -> u64 {
        self.store.incarnation()
    }

    fn renew_incarnation(&self, incarnation: u64) -> Result<(), StoreError> {
        self.store.renew_incarnation(incarnation)
    }

    fn read_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.store.read_metadata(name)
    }

    fn load_strict_state(&self) -> Result<StoredNode, StoreError> {
        self.store.load_strict_state()
    }

    fn stats(&self) -> StoreStats {
        self.store.stats()
    }

    fn close(&self) {
        self.store.close();
    }
}

#[tokio::test]
async fn writes_reach_the_store_in_the_order_of_their_inputs() {
    const THREADS: usize = 8;
    const WRITES_PER_THREAD: usize = 200;
    let store =
        Arc::new(RecordingStore { store: MemoryStore::new(7), written_keys: Mutex::default() });
    let node = start_node_on(store.clone(), Arc::default(), Arc::default());
    wait_until(|| node.readiness.check().is_ok()).await;
    let definition = TableDefinition { n: 1, ..TableDefinition::default() };
    node.admin.propose_table("carts", definition).await.expect("a table");

    let queued_keys = Mutex::new(Vec::new());
    let write = || {
        let mut keys = lock(&queued_keys);
        let item = put_request(&node, &keys.len().to_string());
        keys.push(item.key.clone());
        node.driver.enqueue_input(Input::Client { request: RequestId(keys.len() as u64), item });
        drop(keys);
        node.driver.step_with_inbox(&mut Vec::new());
    };
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| (0..WRITES_PER_THREAD).for_each(|_| write()));
        }
    });

    // A request expires if the process is paused while it is queued, so some may be missing.
    let (queued_keys, written_keys) = (lock(&queued_keys), lock(&store.written_keys));
    assert!(written_keys.len() > WRITES_PER_THREAD);
    let mut later_keys = queued_keys.iter();
    for key in written_keys.iter() {
        assert!(later_keys.any(|queued| queued == key), "{key:?} was overtaken");
    }
}
