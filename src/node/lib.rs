//! A node: the machine, and the ports that carry out its effects.
//!
//! All decisions are made in [`crate::protocol::machine`]. This file only hands inputs to it, and
//! its effects to the store, the guests and the transport. Promises: one thread at a time steps the
//! machine, and never while it carries out an effect; every effect is carried out exactly once; a
//! request goes on when its client goes away.
//!
//! `strict.rs`, `strict_pages.rs`, `following.rs`, `history.rs` and `indexes.rs` do the same for strict
//! tables, `identity.rs` tells other nodes who this one is, `tasks.rs` takes in inputs and ticks, `requests.rs` carries
//! out clients' requests, `admin.rs` changes tables and modules, `config_tables.rs` does so for a
//! config file, `names.rs` says whose a table's name is, `changes.rs` logs what changed, `views.rs`
//! shows what the node knows, `dry_run.rs` tries a module on stored items, `holdings.rs` finds any.

// The crates that this one builds on.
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

/// For how many effects, or inputs, a thread's lists keep room. Room beyond that, which a rush
/// needed, is given back.
const KEEP_ROOM: usize = 256;

/// The lists in which a thread collects its work; empty between calls. They are kept, since room
/// for a few effects is kilobytes, which every input would have to allocate.
#[derive(Default)]
struct Hands {
    effects: Vec<Effect>,
    known: Vec<Input>,
}

thread_local! {
    static HANDS: Cell<Hands> = Cell::default();
}

/// Why a module was refused.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ModuleError {
    #[error("{0}")]
    Invalid(String),
    #[error("{text}")]
    Unlawful { text: String, counterexample: serde_json::Value },
    #[error("the module could not be stored: {0}")]
    Storage(String),
}

/// The port through which a node keeps and judges modules. All calls may block.
pub trait Modules: Send + Sync + 'static {
    /// The digests of the modules that can fold here.
    fn held(&self) -> Vec<Digest>;
    /// The bytes of a module, as they were uploaded.
    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError>;
    /// Stores bytes that have this digest, and makes them ready to fold.
    fn keep(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError>;
    /// Frees memory: the module need not be ready to fold any more. Its bytes stay.
    fn unload(&self, digest: Digest);
    /// Whether this module, which is held, counts an operation once when it is sent again.
    fn counts_once(&self, digest: Digest) -> bool;
    /// Describes a module that passed the law check or was exempt from it.
    fn inspect(&self, bytes: &Bytes, accept_unlawful: bool) -> Result<ModuleInfo, ModuleError>;
    /// A sandbox to try modules in, apart from those that serve requests.
    fn new_trial(&self) -> Result<Trial, ModuleError>;
    /// How a module has fared.
    fn health(&self, digest: Digest) -> ModuleFigures;
    /// How every module has fared.
    fn all_health(&self) -> BTreeMap<Digest, ModuleFigures>;
}

/// The ports of a node.
pub struct Ports {
    pub clock: Arc<dyn Clock>,
    pub store: Arc<dyn Store>,
    pub guests: Arc<dyn Guests>,
    pub modules: Arc<dyn Modules>,
    pub metrics: Arc<Metrics>,
}

/// Callers who wait for an answer of this kind.
type Waiting<T> = Mutex<HashMap<RequestId, oneshot::Sender<T>>>;

/// One running node.
pub struct Node {
    /// The node itself: the store and the guests call back on their own threads.
    this: Weak<Node>,
    name: Arc<str>,
    machine: MachineLock,
    ports: Ports,
    /// When it was made, in microseconds since 1970.
    started_us: u64,
    /// What clients use of what is limited.
    shares: Mutex<Shares>,
    /// Set once, right after the node is made: the transport delivers to it.
    transport: OnceLock<Arc<dyn Transport>>,
    inbox: Arc<Inbox>,
    /// Requests whose clients wait.
    waiting: Mutex<Pending<RequestId, oneshot::Sender<Response>>>,
    /// Operators who wait for their change to be accepted.
    publishing: Waiting<Result<Applied, PublishRefused>>,
    /// Requests for pages, changes and sums whose callers wait.
    pages: Waiting<Result<Page, Refusal>>,
    changes: Waiting<Result<Changes, Refusal>>,
    sums: Waiting<Result<Sums, Refusal>>,
    /// Requests for items of strict tables whose clients wait.
    strict: Mutex<Pending<RequestId, oneshot::Sender<StrictResponse>>>,
    watchers: watching::Watchers,
    followers: following::Followers,
    complete: indexes::Complete,
    /// Held by the dry run that is under way: there is one at a time.
    dry_runs: Arc<tokio::sync::Semaphore>,
    /// Held while a change is tried before it is made.
    trying: tokio::sync::Mutex<()>,
    next_request: AtomicU64,
    /// The number of partitions, once it is known: every request needs it, and it stays the same
    /// for the cluster's life.
    partitions: OnceLock<u32>,
    tables: RwLock<Arc<Tables>>,
    catalog: RwLock<Arc<Catalog>>,
    draining: AtomicBool,
    /// Whether the config file names tables that the cluster does not have yet.
    makes_tables: AtomicBool,
    /// One of them that could not be made so far, and why.
    unmade_table: Mutex<Option<(String, String)>>,
    /// Whether clients are told to use other nodes because this one stops soon. It still serves all
    /// that come.
    stops_soon: AtomicBool,
    /// Whether an operator has the node send clients to other nodes.
    is_drained: AtomicBool,
    /// Effects are also carried out on threads of the store and the sandbox, which do not belong to
    /// the runtime.
    runtime: tokio::runtime::Handle,
    /// Whether one thread does all the runtime's work. Then clients' requests wait for the others
    /// that came at the same time: it is a tenth cheaper to read all of them, step the machine
    /// through all of them and look up all rows than to do all this for one after the other, since
    /// the processor keeps code and data of a repeated step at hand. Several threads would have to
    /// wait for the one that does so.
    has_one_thread: bool,
    /// Allows one change of tables or modules at a time: each is read, changed and stored.
    changing: tokio::sync::Mutex<()>,
    /// Held from reading a table's definition until a change of a part of it is made. Taken before
    /// `changing`.
    editing: Arc<tokio::sync::Mutex<()>>,
    /// The members as they were last logged.
    told_members: Mutex<changes::Members>,
}

/// The refusal of a node that shuts down.
fn shuts_down() -> Response {
    Response::Refused(Refusal::NotReady("it is shutting down".to_owned()))
}

/// Locks a mutex and ignores poisoning. Only the machine can be left half-updated, and [`MachineLock`]
/// stops the process then.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Answers a caller, who may have given up.
fn tell<T>(waiting: &Waiting<T>, request: RequestId, answer: T) {
    if let Some(caller) = lock(waiting).remove(&request) {
        let _gone = caller.send(answer);
    }
}

impl Node {
    /// Makes a node with this machine, on the present runtime. Its first effects wait for
    /// [`Node::start`].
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

    /// Connects the node to its network, carries out the machine's first effects, and ticks until
    /// the node is dropped.
    ///
    /// `joined` is called with the cluster once the node is in one.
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

    /// Logs why clients should not use this node, when the reason changes: an operator whose node
    /// does not come up looks at its log first.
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

    /// Hands an input to the machine and carries out its effects, and also those that follow from
    /// the store's immediate replies.
    pub fn step(&self, input: Input) {
        self.step_all([input]);
    }

    /// Does the same with several inputs, in order.
    pub fn step_all(&self, inputs: impl IntoIterator<Item = Input>) {
        // A call within this one, should a port make one, finds empty lists.
        let mut hands = HANDS.take();
        {
            let mut machine = self.machine.lock();
            // Read under the lock: the machine's time must not run backwards.
            let now = self.ports.clock.now();
            machine.step_all(now, inputs, &mut hands.effects);
        }
        self.go_on(&mut hands);
        if hands.effects.capacity() <= KEEP_ROOM && hands.known.capacity() <= KEEP_ROOM {
            HANDS.set(hands);
        }
    }

    /// Steps through the inputs that wait, and then through these; `inputs` is drained.
    pub fn step_with_waiting(&self, inputs: &mut Vec<Input>) {
        self.inbox.take_before(inputs);
        if !inputs.is_empty() {
            self.step_all(inputs.drain(..));
        }
    }

    /// Carries out effects, and those that follow from the store's immediate replies.
    fn perform(&self, effects: Vec<Effect>) {
        let known = Vec::new();
        self.go_on(&mut Hands { effects, known });
    }

    fn go_on(&self, Hands { effects, known }: &mut Hands) {
        self.carry_out(effects, known);
        while !known.is_empty() {
            let mut machine = self.machine.lock();
            // Immediate replies count at the machine's present time.
            let now = machine.now();
            machine.step_all(now, known.drain(..), effects);
            drop(machine);
            self.carry_out(effects, known);
        }
    }

    /// Queues an input for the node's own task, which takes it in with all others that come
    /// meanwhile. If a thread of the store stepped the machine itself, it would wait for it, and
    /// wake another thread for every message that follows.
    fn step_soon(&self, input: Input) {
        self.inbox.put(input);
    }

    /// Carries out effects, and leaves the store's immediate replies in `known`.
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
                        // The store itself logs once that the disk is full, not for each write.
                        if let Err(error) = reply
                            && !matches!(error, StoreError::Overloaded | StoreError::Full)
                            // While the node stops, its store is closed, and holds what was
                            // acknowledged.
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
                        // A client that has gone needs no answer.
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

    /// The node's configured name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The present tables; cheap.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The present catalog; cheap.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.catalog.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The partition of an item of this table. Before a layout is known this is a placeholder, and
    /// the request is told that the node is not ready.
    pub fn partition(&self, table: &str, partition_key: &[u8]) -> Partition {
        let known = self.partitions.get().copied();
        let partitions = known.or_else(|| {
            let machine = self.machine.lock();
            let partitions = machine.ring()?.layout().partitions();
            // A node that is not ready may still find itself in another cluster.
            if machine.readiness().is_ok() {
                self.partitions.get_or_init(|| partitions);
            }
            Some(partitions)
        });
        partitions.map_or_else(Partition::default, |partitions| {
            Position::of(table, partition_key).partition(partitions)
        })
    }

    /// Counts what a request used of a table.
    pub fn table_used(&self, table: TableId, name: &Arc<str>, used: Usage) {
        self.ports.metrics.table_used(table, name, used);
    }

    /// Whether this node holds all that it should. It does not while peers fill it after its disk
    /// lost something.
    pub fn is_filled(&self) -> bool {
        let machine = self.machine.lock();
        machine.membership().cluster().is_some() && machine.membership().is_filled()
    }

    /// Whether this node founded its cluster since it started.
    pub fn has_founded(&self) -> bool {
        self.machine.lock().membership().has_founded()
    }

    /// How many requests, forwarded ones included, have no answer yet.
    pub fn waiting(&self) -> usize {
        let unanswered = self.machine.lock().unanswered();
        unanswered.max(lock(&self.waiting).len() + lock(&self.strict).len())
    }

    /// Asks the store for something on behalf of the node itself.
    async fn ask_store(&self, request: StoreRequest) -> Result<StoreReply, StoreError> {
        let (done, reply) = oneshot::channel();
        // If the caller has gone, the store has done the work all the same.
        let tell = Box::new(move |result| drop(done.send(result)));
        self.ports.store.submit(request, tell);
        reply.await.unwrap_or_else(|_| Err(StoreError::Io("the store was closed".to_owned())))
    }
}
