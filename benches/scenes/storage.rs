//! Microbenchmarks for the store: row encoding and decoding, and SQLite reads and writes from
//! request to reply, including the store's threads.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Condvar, Mutex};

use bytes::Bytes;
use kinfold::protocol::context::Context;
use kinfold::protocol::dot::{Actor, Dot, Epoch};
use kinfold::protocol::effect::{StoreReply, StoreRequest};
use kinfold::protocol::id::{NodeId, Partition};
use kinfold::protocol::replica::{Draft, Minting, Mutation, Outcome, Row, SiblingLimits};
use kinfold::protocol::siblings::SiblingSet;
use kinfold::store::sqlite::{Durability, Options, SqliteStore};
use kinfold::store::{Store, row};

use super::{LARGE_BYTES, SMALL_BYTES, Scene, blind, dot, key, usual, version};

const PARTITIONS: u64 = 256;
/// Number of items preloaded into the store.
const ITEMS: u64 = 1_000;

/// Returns scenarios that encode and decode stored rows.
pub fn row_scenes() -> Vec<Scene> {
    let mut scenes = Vec::new();
    for (what, set) in [
        ("900 bytes", usual(SMALL_BYTES)),
        ("100 kB", usual(LARGE_BYTES)),
        ("16 siblings of 900 bytes", blind(0..16, SMALL_BYTES)),
    ] {
        let key = key(1);
        let state = set.hash();
        let row = Row { minted: None, set };
        let mut bytes = Vec::new();
        row::encode(&key, &row, state, &mut bytes);
        let batch = if bytes.len() > SMALL_BYTES * 2 { 32 } else { 1024 };
        let (at, stored) = (key.clone(), Bytes::from(bytes));
        // Reuse the buffer, as the store's writer thread does.
        let mut buffer = Vec::with_capacity(stored.len());
        let work = move |()| {
            row::encode(&key, &row, state, &mut buffer);
            buffer.len()
        };
        let name = format!("row/encode {what}");
        scenes.push(Scene::new(name, || (), work).in_batches_of(batch));
        let work = move |()| row::decode(&at, &stored).expect("our own row");
        let name = format!("row/decode {what}");
        scenes.push(Scene::new(name, || (), work).in_batches_of(batch));
    }
    scenes
}

/// Counts outstanding replies and signals the last one. A channel would allocate about thirty slots
/// each time, adding a tenth to the measured cost.
#[derive(Default)]
struct Awaited {
    open: Mutex<usize>,
    none: Condvar,
}

/// A single-file SQLite store in a temporary directory, preloaded with items.
pub struct Place {
    pub store: Arc<SqliteStore>,
    value: Bytes,
    next: Cell<u64>,
    awaited: Arc<Awaited>,
    _dir: tempfile::TempDir,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.store.close();
    }
}

impl Place {
    /// Opens a new store and preloads `ITEM_COUNT` items.
    pub fn new(durability: Durability) -> Rc<Place> {
        let dir = tempfile::tempdir().expect("a directory");
        let options = Options { durability, files: Some(1), ..Options::new(dir.path(), 1) };
        let place = Place {
            store: SqliteStore::open(options).expect("opens"),
            value: Bytes::from(vec![b'v'; SMALL_BYTES]),
            next: Cell::new(0),
            awaited: Arc::default(),
            _dir: dir,
        };
        let fill: Vec<StoreRequest> = (0..ITEMS).map(|_| place.new_item()).collect();
        place.ask(fill);
        Rc::new(place)
    }

    /// Builds a put of a new item.
    pub fn new_item(&self) -> StoreRequest {
        let number = self.next.replace(self.next.get() + 1);
        self.put(number, Context::new())
    }

    fn put(&self, number: u64, client: Context) -> StoreRequest {
        StoreRequest::Update {
            partition: partition(number),
            key: key(number),
            mutation: Mutation::Write {
                draft: Draft {
                    client,
                    value: Some(self.value.clone()),
                    content_type: "application/json".into(),
                    once: None,
                    ends_us: None,
                    now_us: 0,
                },
                minting: Minting {
                    node: NodeId::of("n0"),
                    incarnation: 1,
                    now_us: now_us(number),
                    fresh_epoch: epoch(number),
                },
                limits: SiblingLimits { fold_above: None, max_siblings: 100, max_actors: 20 },
            },
            hints: Vec::new(),
        }
    }

    /// Builds a put that overwrites a preloaded item, with a context that covers its earlier
    /// writes.
    pub fn next_version(&self) -> StoreRequest {
        let write = self.next.replace(self.next.get() + 1);
        let (number, earlier) = (write % ITEMS, write / ITEMS);
        let mut client = Context::new();
        for counter in 1..=earlier {
            let actor = Actor { node: NodeId::of("n0"), epoch: epoch(number) };
            client.add(Dot { actor, counter }, now_us(number));
        }
        self.put(number, client)
    }

    /// Builds a replicated write of a new item, as received from a peer.
    pub fn new_delta(&self) -> StoreRequest {
        let number = self.next.replace(self.next.get() + 1);
        StoreRequest::Update {
            partition: partition(number),
            key: key(number),
            mutation: Mutation::Sync {
                set: SiblingSet::delta(&Context::new(), dot(1, number), version(SMALL_BYTES)),
                max_actors: 20,
            },
            hints: Vec::new(),
        }
    }

    /// Builds a read of a preloaded item.
    pub fn read(&self) -> StoreRequest {
        let number = self.next.replace(self.next.get() + 1) * 7919 % ITEMS;
        StoreRequest::Read { partition: partition(number), key: key(number) }
    }

    /// Submits all requests at once and waits for their replies.
    pub fn ask(&self, requests: Vec<StoreRequest>) {
        *self.awaited.open.lock().expect("sound") = requests.len();
        for request in requests {
            let awaited = self.awaited.clone();
            let done = move |reply| {
                // This runs on a store thread; a panic there is still visible.
                assert!(
                    matches!(
                        reply,
                        Ok(StoreReply::Row(Some(_))
                            | StoreReply::Updated(
                                Outcome::Written(_) | Outcome::Synced { changed: true },
                                _
                            ))
                    ),
                    "{reply:?}"
                );
                let mut open = awaited.open.lock().expect("sound");
                *open -= 1;
                if *open == 0 {
                    awaited.none.notify_one();
                }
            };
            self.store.submit(request, Box::new(done));
        }
        let mut open = self.awaited.open.lock().expect("sound");
        while *open > 0 {
            open = self.awaited.none.wait(open).expect("sound");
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

/// Returns the epoch assigned by an item's first put.
fn epoch(number: u64) -> Epoch {
    Epoch(0x9e37_79b9_7f4a_7c15 ^ number)
}

/// Creates a scenario that submits `concurrency` puts of new items at a time.
pub fn puts(durability: Durability, at_once: usize) -> Scene {
    let name = match durability {
        Durability::Os => "os",
        Durability::Commit => "commit",
    };
    let place = Place::new(durability);
    let asks = place.clone();
    Scene::new(
        format!("store/put of {at_once} at once, durability {name}"),
        move || (0..at_once).map(|_| asks.new_item()).collect(),
        move |requests: Vec<StoreRequest>| place.ask(requests),
    )
    .in_batches_of(256 / at_once)
}

/// Creates a scenario that stores new items replicated from a peer.
fn deltas() -> Scene {
    let place = Place::new(Durability::Os);
    let asks = place.clone();
    Scene::new(
        "store/peer's put, durability os",
        move || vec![asks.new_delta()],
        move |requests: Vec<StoreRequest>| place.ask(requests),
    )
    .in_batches_of(256)
}

/// Creates a scenario that overwrites existing items, one at a time.
fn next_versions() -> Scene {
    let place = Place::new(Durability::Os);
    let asks = place.clone();
    Scene::new(
        "store/put over an item, durability os",
        move || vec![asks.next_version()],
        move |requests: Vec<StoreRequest>| place.ask(requests),
    )
    .in_batches_of(256)
}

/// Creates a scenario that reads existing items, one at a time.
pub fn reads() -> Scene {
    let place = Place::new(Durability::Os);
    let asks = place.clone();
    Scene::new(
        "store/read of one row",
        move || vec![asks.read()],
        move |requests: Vec<StoreRequest>| place.ask(requests),
    )
    .in_batches_of(256)
}

/// Returns the store scenarios whose instructions are counted. Most submit one request at a time,
/// so that group commit does not depend on thread timing.
pub fn counted_scenes() -> Vec<Scene> {
    let mut scenes =
        vec![puts(Durability::Os, 1), puts(Durability::Os, 16), deltas(), next_versions(), reads()];
    for scene in &mut scenes {
        scene.spread_percent = STORE_SPREAD_PERCENT;
    }
    scenes
}

/// Allowed variation of instruction counts, because thread synchronization needs a varying number
/// of system calls.
const STORE_SPREAD_PERCENT: f64 = 5.0;
