//! Microbenchmarks for the store: row encoding and decoding, and SQLite reads and writes from
//! request to reply, including the store's threads.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex};

use bytes::Bytes;
use kinfold_causality::context::{Context, ContextLimits};
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::{StoreReply, StoreRequest};
use kinfold_protocol::replica::{
    ClientWrite, MintParams, Mutation, MutationOutcome, Row, SiblingLimits,
};
use kinfold_store::sqlite::{Durability, SqliteStore, StoreOptions};
use kinfold_store::{Store, row};

use super::{
    LARGE_VALUE_BYTES, SMALL_VALUE_BYTES, Scenario, concurrent_siblings, dot, key,
    typical_sibling_set, version,
};

const PARTITIONS: u64 = 256;
/// Number of items preloaded into the store.
const ITEM_COUNT: u64 = 1_000;

/// Returns scenarios that encode and decode stored rows.
pub fn row_scenarios() -> Vec<Scenario> {
    let mut scenarios = Vec::new();
    for (label, set) in [
        ("900 bytes", typical_sibling_set(SMALL_VALUE_BYTES)),
        ("100 kB", typical_sibling_set(LARGE_VALUE_BYTES)),
        ("16 siblings of 900 bytes", concurrent_siblings(0..16, SMALL_VALUE_BYTES)),
    ] {
        let key = key(1);
        let state = set.hash();
        let row = Row { last_minted: None, set };
        let mut bytes = Vec::new();
        row::encode(&key, &row, state, &mut bytes);
        let batch = if bytes.len() > SMALL_VALUE_BYTES * 2 { 32 } else { 1024 };
        let (decode_key, encoded_row) = (key.clone(), Bytes::from(bytes));
        // Reuse the buffer, as the store's writer thread does.
        let mut buffer = Vec::with_capacity(encoded_row.len());
        let work = move |()| {
            row::encode(&key, &row, state, &mut buffer);
            buffer.len()
        };
        let name = format!("row/encode {label}");
        scenarios.push(Scenario::new(name, || (), work).with_batch_size(batch));
        let work = move |()| row::decode(&decode_key, &encoded_row).expect("our own row");
        let name = format!("row/decode {label}");
        scenarios.push(Scenario::new(name, || (), work).with_batch_size(batch));
    }
    scenarios
}

/// Lets a thread wait until all outstanding store replies have arrived. Used instead of a channel,
/// whose allocations would add 10 % to the measured cost.
#[derive(Default)]
struct CountdownLatch {
    pending_replies: Mutex<usize>,
    all_done: Condvar,
}

/// A single-file SQLite store in a temporary directory, preloaded with items.
pub struct StoreFixture {
    pub store: Arc<SqliteStore>,
    value: Bytes,
    counter: Cell<u64>,
    latch: Arc<CountdownLatch>,
    _dir: tempfile::TempDir,
}

impl Drop for StoreFixture {
    fn drop(&mut self) {
        self.store.close();
    }
}

impl StoreFixture {
    /// Opens a new store and preloads `ITEM_COUNT` items.
    pub fn new(durability: Durability) -> Rc<StoreFixture> {
        let dir = tempfile::tempdir().expect("a directory");
        let options =
            StoreOptions { durability, file_count: Some(1), ..StoreOptions::new(dir.path(), 1) };
        let fixture = StoreFixture {
            store: SqliteStore::open(options).expect("opens"),
            value: Bytes::from(vec![b'v'; SMALL_VALUE_BYTES]),
            counter: Cell::new(0),
            latch: Arc::default(),
            _dir: dir,
        };
        let initial_puts: Vec<StoreRequest> =
            (0..ITEM_COUNT).map(|_| fixture.insert_request()).collect();
        fixture.submit_and_wait(initial_puts);
        Rc::new(fixture)
    }

    /// Builds a put of a new item.
    pub fn insert_request(&self) -> StoreRequest {
        let number = self.counter.replace(self.counter.get() + 1);
        self.put(number, Context::new())
    }

    fn put(&self, number: u64, context: Context) -> StoreRequest {
        StoreRequest::Update {
            partition: partition(number),
            key: key(number),
            mutation: Mutation::Write {
                write: ClientWrite {
                    client_context: context,
                    value: Some(self.value.clone()),
                    content_type: "application/json".into(),
                    idempotency: None,
                    expires_at_us: None,
                    kept: None,
                    rules: Default::default(),
                    now_us: 0,
                },
                mint_params: MintParams {
                    node: NodeId::from_name("n0"),
                    incarnation: 1,
                    now_us: now_us(number),
                    fresh_epoch: epoch(number),
                },
                limits: SiblingLimits {
                    merge_threshold: None,
                    max_siblings: 100,
                    context: ContextLimits::new(20),
                },
            },
            hints: Vec::new(),
        }
    }

    /// Builds a put that overwrites a preloaded item, with a context that covers its earlier
    /// writes.
    pub fn overwrite_request(&self) -> StoreRequest {
        let write = self.counter.replace(self.counter.get() + 1);
        let (number, previous_writes) = (write % ITEM_COUNT, write / ITEM_COUNT);
        let mut context = Context::new();
        for counter in 1..=previous_writes {
            let actor = Actor { node: NodeId::from_name("n0"), epoch: epoch(number) };
            context.add(Dot { actor, counter }, now_us(number));
        }
        self.put(number, context)
    }

    /// Builds a replicated write of a new item, as received from a peer.
    pub fn replication_request(&self) -> StoreRequest {
        let number = self.counter.replace(self.counter.get() + 1);
        StoreRequest::Update {
            partition: partition(number),
            key: key(number),
            mutation: Mutation::Sync {
                set: SiblingSet::delta(&Context::new(), dot(1, number), version(SMALL_VALUE_BYTES)),
                limits: ContextLimits::new(20),
            },
            hints: Vec::new(),
        }
    }

    /// Builds a read of a preloaded item.
    pub fn read_request(&self) -> StoreRequest {
        let number = self.counter.replace(self.counter.get() + 1) * 7919 % ITEM_COUNT;
        StoreRequest::Read { partition: partition(number), key: key(number) }
    }

    /// Submits all requests at once and waits for their replies.
    pub fn submit_and_wait(&self, requests: Vec<StoreRequest>) {
        *self.latch.pending_replies.lock().expect("lock is not poisoned") = requests.len();
        for request in requests {
            let latch = self.latch.clone();
            let on_reply = move |reply| {
                // Check the reply in this callback. The callback runs on a store thread, but a
                // failed assertion is still printed.
                assert!(
                    matches!(
                        reply,
                        Ok(StoreReply::Row(Some(_))
                            | StoreReply::Updated(
                                MutationOutcome::Written(_)
                                    | MutationOutcome::Synced { changed: true },
                                _
                            ))
                    ),
                    "{reply:?}"
                );
                let mut pending_replies =
                    latch.pending_replies.lock().expect("lock is not poisoned");
                *pending_replies -= 1;
                if *pending_replies == 0 {
                    latch.all_done.notify_one();
                }
            };
            self.store.submit(request, Box::new(on_reply));
        }
        let mut pending_replies = self.latch.pending_replies.lock().expect("lock is not poisoned");
        while *pending_replies > 0 {
            pending_replies =
                self.latch.all_done.wait(pending_replies).expect("lock is not poisoned");
        }
    }
}

fn partition(number: u64) -> Partition {
    Partition((number * 0x9e37_79b9 % PARTITIONS) as u32)
}

/// Returns the timestamp used for an item's puts.
fn now_us(number: u64) -> u64 {
    1_700_000_000_000_000 + number
}

/// Returns the writer epoch (part of a write's dot) that the first put of this item uses.
fn epoch(number: u64) -> Epoch {
    Epoch(0x9e37_79b9_7f4a_7c15 ^ number)
}

/// Creates a scenario that submits `concurrency` puts of new items at a time.
pub fn put_scenario(durability: Durability, concurrency: usize) -> Scenario {
    let name = match durability {
        Durability::Os => "os",
        Durability::Commit => "commit",
    };
    let fixture = StoreFixture::new(durability);
    let setup = fixture.clone();
    Scenario::new(
        format!("store/put of {concurrency} at once, durability {name}"),
        move || (0..concurrency).map(|_| setup.insert_request()).collect(),
        move |requests: Vec<StoreRequest>| fixture.submit_and_wait(requests),
    )
    .with_batch_size(256 / concurrency)
}

/// Creates a scenario that stores new items replicated from a peer.
fn replicated_put_scenario() -> Scenario {
    let fixture = StoreFixture::new(Durability::Os);
    let setup = fixture.clone();
    Scenario::new(
        "store/peer's put, durability os",
        move || vec![setup.replication_request()],
        move |requests: Vec<StoreRequest>| fixture.submit_and_wait(requests),
    )
    .with_batch_size(256)
}

/// Creates a scenario that overwrites existing items, one at a time.
fn overwrite_scenario() -> Scenario {
    let fixture = StoreFixture::new(Durability::Os);
    let setup = fixture.clone();
    Scenario::new(
        "store/put over an item, durability os",
        move || vec![setup.overwrite_request()],
        move |requests: Vec<StoreRequest>| fixture.submit_and_wait(requests),
    )
    .with_batch_size(256)
}

/// Creates a scenario that reads existing items, one at a time.
pub fn read_scenario() -> Scenario {
    let fixture = StoreFixture::new(Durability::Os);
    let setup = fixture.clone();
    Scenario::new(
        "store/read of one row",
        move || vec![setup.read_request()],
        move |requests: Vec<StoreRequest>| fixture.submit_and_wait(requests),
    )
    .with_batch_size(256)
}

/// Returns the store scenarios whose instructions are counted. Most submit one request at a time,
/// so that group commit does not depend on thread timing.
pub fn instruction_count_scenarios() -> Vec<Scenario> {
    vec![
        put_scenario(Durability::Os, 1),
        put_scenario(Durability::Os, 16),
        replicated_put_scenario(),
        overwrite_scenario(),
        read_scenario(),
    ]
}
