//! The runtime of a kinfold node: drives the protocol state machine and performs its I/O.
//!
//! All protocol decisions are made by the I/O-free state machine in [`crate::protocol::machine`].
//! [`Node`] feeds it inputs (client requests, peer messages, timer ticks, I/O completions) and
//! executes the resulting effects on the store, the module runner and the transport. The HTTP and
//! DynamoDB APIs call the async methods of [`Node`], which register a response channel and submit
//! an input.
//!
//! Guarantees: only one thread steps the state machine at a time, and effects are executed outside
//! its lock. Every effect is executed exactly once. A request continues even if its client
//! disconnects.
//!
//! Operations that span many requests are implemented here as async code:
//! - Strict tables: scans, change feeds, history, secondary indexes and item watches.
//! - Administration: catalog and membership changes, tables from the config file, table name
//!   reservation ([`table_names`]) and module [`dry_run`]s.
//! - Observability: [`metrics`], cluster status views and the log of [`cluster_events`].

use kinfold_base::{clock, logging};
use kinfold_protocol::catalog::{table_changes, table_spec};
use kinfold_protocol::{self as protocol, format};
use kinfold_reconcile as reconcile;
use kinfold_store as store;
use kinfold_transport as transport;

mod access;
mod admin;
pub mod changes;
mod config_tables;
pub mod dry_run;
mod following;
mod held_modules;
mod history;
mod holdings;
mod identity;
mod indexes;
mod machine_lock;
pub mod metrics;
pub mod names;
mod no_modules;
mod recovering;
mod requests;
mod stopping;
mod strict;
mod strict_pages;
mod tasks;
mod views;
mod watching;

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};

use bytes::Bytes;
use tokio::runtime::RuntimeFlavor;
use tokio::sync::oneshot;

pub use admin::{AdminError, Upload, UploadTerms};
pub use config_tables::ConfigTables;
pub use history::Recorded;
use machine_lock::MachineLock;
pub use no_modules::NoModules;
pub use recovering::Recovered;
pub use strict::{Lacking, StrictView};
use tasks::Inbox;
pub use views::{ClusterView, MemberView, OwnersView, PreferenceView, RingView, TransferView};

use crate::clock::Clock;
use crate::metrics::Metrics;
use crate::protocol::access::limits::{Shares, Usage};
use crate::protocol::catalog::{Applied, Catalog, Digest, ModuleInfo};
use crate::protocol::changes::Changes;
use crate::protocol::effect::{
    Effect, GuestCost, Input, Page, RequestId, StoreError, StoreReply, StoreRequest, Sums,
};
use crate::protocol::id::{ClusterId, Partition, Position, TableId};
pub use crate::protocol::machine::Tables;
use crate::protocol::machine::{Machine, PublishRefused};
use crate::protocol::message::{Message, Refusal, Response};
use crate::protocol::pending::Pending;
use crate::protocol::strict::request::Response as StrictResponse;
use crate::reconcile::Guests;
pub use crate::reconcile::ModuleFigures;
pub use crate::reconcile::quarantine::{LastFailure, Trouble};
use crate::reconcile::trial::Trial;
use crate::store::Store;
use crate::transport::Transport;

/// Maximum capacity at which a thread's effect and input buffers are reused. Larger buffers left by
/// a burst are freed.
const KEEP_ROOM: usize = 256;

/// Per-thread buffers for stepping the state machine, empty between calls. Reusing them avoids
/// allocating several kilobytes per input.
#[derive(Default)]
struct Hands {
    effects: Vec<Effect>,
    known: Vec<Input>,
}

thread_local! {
    static HANDS: Cell<Hands> = Cell::default();
}

/// The reason that a WebAssembly module was rejected or could not be stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ModuleError {
    #[error("{0}")]
    Invalid(String),
    #[error("{text}")]
    Unlawful { text: String, counterexample: serde_json::Value },
    #[error("the module could not be stored: {0}")]
    Storage(String),
}

/// Stores, validates and loads a node's WebAssembly modules. All methods may block.
pub trait Modules: Send + Sync + 'static {
    /// Returns the digests of the modules that are ready to run on this node.
    fn held(&self) -> Vec<Digest>;
    /// Returns a module's bytes as uploaded, or `None` if it is not stored on this node.
    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError>;
    /// Stores a module under its digest and prepares it for execution.
    fn keep(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError>;
    /// Unloads a compiled module to free memory. Its bytes remain stored.
    fn unload(&self, digest: Digest);
    /// Returns whether a loaded module deduplicates retried operations.
    fn counts_once(&self, digest: Digest) -> bool;
    /// Validates a module and returns its metadata. Rejects a module that fails the merge law
    /// check, unless `accept_unlawful` is set.
    fn inspect(&self, bytes: &Bytes, accept_unlawful: bool) -> Result<ModuleInfo, ModuleError>;
    /// Creates a sandbox for dry runs, isolated from those that serve requests.
    fn new_trial(&self) -> Result<Trial, ModuleError>;
    /// Returns a module's execution statistics.
    fn health(&self, digest: Digest) -> ModuleFigures;
    /// Returns the execution statistics of all modules.
    fn all_health(&self) -> BTreeMap<Digest, ModuleFigures>;
}

/// The I/O services injected into a node.
pub struct Ports {
    pub clock: Arc<dyn Clock>,
    pub store: Arc<dyn Store>,
    pub guests: Arc<dyn Guests>,
    pub modules: Arc<dyn Modules>,
    pub metrics: Arc<Metrics>,
}

/// Response channels of in-flight requests, by request id.
type Waiting<T> = Mutex<HashMap<RequestId, oneshot::Sender<T>>>;

/// A running node: the protocol state machine, its I/O services and its in-flight requests.
pub struct Node {
    /// Weak self-reference, for callbacks that run on store and module threads.
    this: Weak<Node>,
    name: Arc<str>,
    machine: MachineLock,
    ports: Ports,
    /// The node's start time, in microseconds since the Unix epoch.
    started_us: u64,
    /// Token buckets for the cluster-wide rate limits.
    shares: Mutex<Shares>,
    /// Set by [`Node::start`], because the transport can be created only after the node that it
    /// delivers to.
    transport: OnceLock<Arc<dyn Transport>>,
    inbox: Arc<Inbox>,
    /// Response channels of in-flight item requests on eventual tables.
    waiting: Mutex<Pending<RequestId, oneshot::Sender<Response>>>,
    /// Response channels of catalog changes that are waiting for a quorum.
    publishing: Waiting<Result<Applied, PublishRefused>>,
    /// Response channels of in-flight scan requests.
    pages: Waiting<Result<Page, Refusal>>,
    changes: Waiting<Result<Changes, Refusal>>,
    sums: Waiting<Result<Sums, Refusal>>,
    /// Response channels of in-flight requests on strict tables.
    strict: Mutex<Pending<RequestId, oneshot::Sender<StrictResponse>>>,
    watchers: watching::Watchers,
    followers: following::Followers,
    complete: indexes::Complete,
    /// Limits the node to one dry run at a time.
    dry_runs: Arc<tokio::sync::Semaphore>,
    /// Serializes the checks that test a catalog change on sampled items before applying it.
    trying: tokio::sync::Mutex<()>,
    next_request: AtomicU64,
    /// The partition count, cached because every request needs it and it never changes within a
    /// cluster.
    partitions: OnceLock<u32>,
    tables: RwLock<Arc<Tables>>,
    catalog: RwLock<Arc<Catalog>>,
    draining: AtomicBool,
    /// Whether the config file defines tables that are still being created.
    makes_tables: AtomicBool,
    /// The name of a table from the config file that could not be created yet, and the reason.
    unmade_table: Mutex<Option<(String, String)>>,
    /// Whether clients are directed to other nodes because shutdown is imminent. Requests are still
    /// served.
    stops_soon: AtomicBool,
    /// Whether an operator has drained the node, which directs clients to other nodes.
    is_drained: AtomicBool,
    /// Handle for spawning tasks from store and sandbox threads, which are outside the Tokio
    /// runtime.
    runtime: tokio::runtime::Handle,
    /// Whether the Tokio runtime is single-threaded. If so, client requests are queued and
    /// processed in batches, which saves about 10% CPU through cache locality. With several
    /// threads, batching would make the others wait.
    has_one_thread: bool,
    /// Serializes read-modify-write changes to the catalog and membership.
    changing: tokio::sync::Mutex<()>,
    /// Held from reading a table definition until its partial update is applied. Acquire before
    /// `admin_lock`.
    editing: Arc<tokio::sync::Mutex<()>>,
    /// The membership as last logged, used to log only the differences.
    told_members: Mutex<changes::Members>,
}

/// Returns the response for a request rejected during shutdown.
fn shuts_down() -> Response {
    Response::Refused(Refusal::NotReady("it is shutting down".to_owned()))
}

/// Locks a mutex, ignoring poisoning. Only the state machine can be left inconsistent by a panic,
/// and [`MachineLock`] exits the process in that case.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Completes an in-flight request. The response is discarded if the caller has stopped waiting.
fn tell<T>(waiting: &Waiting<T>, request: RequestId, answer: T) {
    if let Some(caller) = lock(waiting).remove(&request) {
        let _gone = caller.send(answer);
    }
}

impl Node {
    /// Creates a node on the current Tokio runtime. It stays idle until [`Node::start`] is called.
    pub fn new(name: Arc<str>, machine: Machine, ports: Ports) -> Arc<Self> {
        let tables = machine.tables().clone();
        let catalog = Arc::new(machine.catalog().clone());
        let told_members = changes::members(&machine);
        let runtime = tokio::runtime::Handle::current();
        let has_one_thread = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        Arc::new_cyclic(|this| Node {
            this: this.clone(),
            name,
            machine: MachineLock::new(machine),
            started_us: ports.clock.now().wall_us,
            ports,
            shares: Mutex::default(),
            transport: OnceLock::new(),
            inbox: Arc::default(),
            waiting: Mutex::default(),
            publishing: Mutex::default(),
            pages: Mutex::default(),
            changes: Mutex::default(),
            sums: Mutex::default(),
            strict: Mutex::default(),
            watchers: watching::Watchers::default(),
            followers: following::Followers::default(),
            complete: indexes::Complete::default(),
            dry_runs: Arc::new(tokio::sync::Semaphore::new(1)),
            trying: tokio::sync::Mutex::default(),
            next_request: AtomicU64::new(1),
            partitions: OnceLock::new(),
            tables: RwLock::new(tables),
            catalog: RwLock::new(catalog),
            draining: AtomicBool::new(false),
            makes_tables: AtomicBool::new(false),
            unmade_table: Mutex::default(),
            stops_soon: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            runtime,
            has_one_thread,
            changing: tokio::sync::Mutex::default(),
            editing: Arc::default(),
            told_members: Mutex::new(told_members),
        })
    }

    /// Attaches the transport, executes the state machine's initial effects and spawns the
    /// background tasks, which run until the node is dropped.
    ///
    /// `on_join` is called with the cluster id once the node belongs to a cluster.
    pub fn start(
        &self,
        transport: Arc<dyn Transport>,
        first: Vec<Effect>,
        joined: impl Fn(ClusterId) + Send + 'static,
    ) {
        transport.require(self.catalog().oldest());
        let fresh = self.transport.set(transport).is_ok();
        assert!(fresh, "a node is started once");
        self.perform(first);
        let held = self.ports.modules.held();
        self.hold_modules(held);
        tasks::start(self.inbox.clone(), self.this.clone(), joined);
    }

    /// Logs the node's readiness whenever it changes, so that operators can see why a node is not
    /// ready.
    fn tell_readiness(&self, last: &mut Option<String>) {
        let reason = self.fitness().err();
        if reason != *last {
            match &reason {
                Some(why) => tracing::info!(node = %self.name, "not ready: {why}"),
                None => tracing::info!(node = %self.name, "ready"),
            }
            *last = reason;
        }
    }

    fn arc(&self) -> Arc<Node> {
        self.this.upgrade().expect("whoever calls holds the node")
    }

    /// Steps the state machine with one input and executes its effects, including those triggered
    /// by inline store reads.
    pub fn step(&self, input: Input) {
        self.step_all([input]);
    }

    /// Steps the state machine with several inputs in order, then executes their effects.
    pub fn step_all(&self, inputs: impl IntoIterator<Item = Input>) {
        // Take the buffers out of the thread-local, so that a reentrant call gets its own empty
        // ones.
        let mut hands = HANDS.take();
        {
            let mut machine = self.machine.lock();
            // Read the clock under the lock, so that the state machine never sees time go
            // backwards.
            let now = self.ports.clock.now();
            machine.step_all(now, inputs, &mut hands.effects);
        }
        self.go_on(&mut hands);
        if hands.effects.capacity() <= KEEP_ROOM && hands.known.capacity() <= KEEP_ROOM {
            HANDS.set(hands);
        }
    }

    /// Steps the state machine with the inputs queued in the inbox, followed by `inputs`, which is
    /// drained.
    pub fn step_with_waiting(&self, inputs: &mut Vec<Input>) {
        self.inbox.take_before(inputs);
        if !inputs.is_empty() {
            self.step_all(inputs.drain(..));
        }
    }

    /// Executes effects, and any further effects triggered by inline store reads.
    fn perform(&self, effects: Vec<Effect>) {
        let known = Vec::new();
        self.go_on(&mut Hands { effects, known });
    }

    fn go_on(&self, Hands { effects, known }: &mut Hands) {
        self.carry_out(effects, known);
        while !known.is_empty() {
            let mut machine = self.machine.lock();
            // Inline replies reuse the state machine's current time instead of reading the clock
            // again.
            let now = machine.now();
            machine.step_all(now, known.drain(..), effects);
            drop(machine);
            self.carry_out(effects, known);
        }
    }

    /// Queues an input for batch processing by the inbox task. Stepping directly on a store thread
    /// would block it on the state machine lock and wake another thread for each resulting message.
    fn step_soon(&self, input: Input) {
        self.inbox.put(input);
    }

    /// Executes and drains `effects`, collecting the replies of inline store reads in
    /// `inline_replies`.
    fn carry_out(&self, effects: &mut Vec<Effect>, known: &mut Vec<Input>) {
        for effect in effects.drain(..) {
            match effect {
                Effect::Send { to, address, message } => {
                    self.transport().send(to, &address, message);
                }
                Effect::Contact { address, message } => {
                    self.transport().contact(&address, message);
                }
                Effect::Store { job, request } => {
                    self.watchers.on_store(&request);
                    self.followers.on_store(&request);
                    let stops = self.draining.load(Ordering::Relaxed);
                    let tell = move |reply: &Result<StoreReply, StoreError>| {
                        // Do not log overload or disk-full errors per request. The store logs a
                        // full disk once.
                        if let Err(error) = reply
                            && !matches!(error, StoreError::Overloaded | StoreError::Full)
                            // Errors are expected during shutdown, when the store is closed.
                            // Acknowledged writes are unaffected.
                            && !stops
                        {
                            tracing::error!(%error, "the store could not do what was asked");
                        }
                    };
                    if let Some(reply) = self.ports.store.read_now(&request) {
                        tell(&reply);
                        known.push(Input::Stored { job, reply });
                        continue;
                    }
                    let node = self.arc();
                    let done = move |reply: Result<StoreReply, StoreError>| {
                        tell(&reply);
                        node.step_soon(Input::Stored { job, reply });
                    };
                    self.ports.store.submit(request, Box::new(done));
                }
                Effect::Guest { job, request } => {
                    let node = self.arc();
                    let begun_us = self.ports.clock.now().wall_us;
                    let done = move |reply, fuel| {
                        let time_us = node.ports.clock.now().wall_us.saturating_sub(begun_us);
                        node.ports.metrics.fold_finished(time_us as f64 / 1e6);
                        let cost = GuestCost { fuel, time_us };
                        node.step_soon(Input::Guest { job, reply, cost });
                    };
                    self.ports.guests.submit(request, Box::new(done));
                }
                Effect::Respond { request, response } => {
                    if let Some(client) = lock(&self.waiting).remove(&request) {
                        // The send fails only if the client has disconnected.
                        let _gone = client.send(response);
                    }
                }
                Effect::Page { request, page } => tell(&self.pages, request, page),
                Effect::Changes { request, changes } => tell(&self.changes, request, changes),
                Effect::Sums { request, sums } => tell(&self.sums, request, sums),
                Effect::Strict { request, response } => self.tell_strict(request, *response),
                Effect::ServeModule { to, address, digest } => {
                    let node = self.arc();
                    self.runtime.spawn_blocking(move || {
                        let bytes = node.ports.modules.bytes(digest).unwrap_or_else(|error| {
                            tracing::warn!(%digest, %error, "a module cannot be read");
                            None
                        });
                        let message = Message::Module { digest, bytes };
                        node.transport().send(to, &address, message);
                    });
                }
                Effect::KeepModule { digest, bytes } => {
                    let node = self.arc();
                    self.runtime.spawn_blocking(move || {
                        match node.ports.modules.keep(digest, &bytes) {
                            Ok(()) => {
                                tracing::info!(%digest, "a module arrived");
                                node.hold_modules(vec![digest]);
                            }
                            Err(error) => {
                                tracing::warn!(%digest, %error, "a module was not kept");
                                node.step(Input::ModuleNotKept { digest });
                            }
                        }
                    });
                }
                Effect::UsedElsewhere { used } => {
                    let now_ms = self.ports.clock.now().monotonic_ms;
                    lock(&self.shares).hear(&used, now_ms);
                }
                Effect::CatalogChanged => self.refresh_catalog(),
                Effect::MembersChanged => self.log_members(),
                Effect::RenewIncarnation { incarnation } => {
                    tracing::warn!(
                        "peers remember deeds of this node that it does not: its data directory \
                         was restored or replaced, or its disk was full. Nothing is to be done: they \
                         fill it"
                    );
                    if let Err(error) = self.ports.store.renew_incarnation(incarnation) {
                        tracing::error!(%error, "the fresh incarnation could not be stored");
                    }
                }
                Effect::ForgetModule { digest } => self.ports.modules.unload(digest),
                Effect::Published { request, outcome } => tell(&self.publishing, request, outcome),
                Effect::Fault { text } => tracing::error!(node = %self.name, "{text}"),
            }
        }
    }

    fn transport(&self) -> &Arc<dyn Transport> {
        self.transport.get().expect("a node is started before it is stepped")
    }

    fn log_members(&self) {
        let members = changes::members(&self.machine.lock());
        let mut told = lock(&self.told_members);
        changes::log_members(&told, &members);
        *told = members;
    }

    fn refresh_catalog(&self) {
        let (tables, catalog) = {
            let machine = self.machine.lock();
            (machine.tables().clone(), Arc::new(machine.catalog().clone()))
        };
        self.transport().require(catalog.oldest());
        changes::log_catalog(&self.catalog(), &catalog);
        self.look_for_modules(&catalog);
        *self.tables.write().unwrap_or_else(PoisonError::into_inner) = tables;
        *self.catalog.write().unwrap_or_else(PoisonError::into_inner) = catalog;
    }

    /// Returns the node's configured name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the current tables without locking the state machine.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current catalog without locking the state machine.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the partition for a partition key of `table`. Until a layout is known, returns a
    /// placeholder; the request is then rejected as not ready.
    pub fn partition(&self, table: &str, partition_key: &[u8]) -> Partition {
        let known = self.partitions.get().copied();
        let partitions = known.or_else(|| {
            let machine = self.machine.lock();
            let partitions = machine.ring()?.layout().partitions();
            // Cache the count only once the node is ready. Before that it may still join a
            // different cluster.
            if machine.readiness().is_ok() {
                self.partitions.get_or_init(|| partitions);
            }
            Some(partitions)
        });
        partitions.map_or_else(Partition::default, |partitions| {
            Position::of(table, partition_key).partition(partitions)
        })
    }

    /// Adds a request's reads and writes to the table's metrics.
    pub fn table_used(&self, table: TableId, name: &Arc<str>, used: Usage) {
        self.ports.metrics.table_used(table, name, used);
    }

    /// Returns whether the node is in a cluster and has all its data. False while it is being
    /// rebuilt from peers.
    pub fn is_filled(&self) -> bool {
        let machine = self.machine.lock();
        machine.membership().cluster().is_some() && machine.membership().is_filled()
    }

    /// Returns whether this node has bootstrapped its cluster since the process started.
    pub fn has_founded(&self) -> bool {
        self.machine.lock().membership().has_founded()
    }

    /// Returns the number of in-flight requests, including forwarded ones.
    pub fn waiting(&self) -> usize {
        let unanswered = self.machine.lock().unanswered();
        unanswered.max(lock(&self.waiting).len() + lock(&self.strict).len())
    }

    /// Submits a store request directly, bypassing the state machine, and awaits the reply.
    async fn ask_store(&self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        let (done, reply) = oneshot::channel();
        // The store executes the request even if this future is dropped.
        let tell = Box::new(move |result| drop(done.send(result)));
        self.ports.store.submit(request, tell);
        reply.await.unwrap_or_else(|_| Err(StoreError::Io("the store was closed".to_owned())))
    }
}
