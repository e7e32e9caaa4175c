//! The runtime of a kinfold node: drives the protocol state machine and performs its I/O.
//!
//! All protocol decisions are made by the I/O-free state machine in [`kinfold_protocol::machine`].
//! [`Node`] feeds it inputs (client requests, peer messages, timer ticks, I/O completions) and
//! executes the resulting effects on the store, the module runner and the transport. The HTTP and
//! DynamoDB APIs call the async methods of [`Node`], which register a response channel and submit
//! an input.
//!
//! Guarantees: only one thread steps the state machine at a time. Every effect is executed exactly
//! once, in the order that [`kinfold_protocol::effect`] requires. A request continues even if its
//! client disconnects.
//!
//! Operations that span many requests are implemented here as async code:
//! - Strict tables: scans, change feeds, history, secondary indexes and item watches.
//! - Administration: catalog and membership changes, the [`config_file`], table name
//!   reservation ([`table_names`]) and module [`dry_run`]s.
//! - Observability: [`metrics`], cluster status views, hot keys, module logs and the log of
//!   [`cluster_events`].

mod access;
mod admin;
mod change_feed;
pub mod cluster_events;
pub mod config_file;
mod diagnostics;
mod driver;
pub mod dry_run;
mod emptiness_check;
mod history;
pub mod host;
mod hot_keys;
mod identity;
mod indexes;
mod item_watch;
mod lifecycle;
mod live_clients;
mod local_modules;
mod machine_lock;
pub mod metrics;
mod module_logs;
mod no_modules;
mod recovery;
mod replication;
mod replication_support;
mod requests;
mod schema_checks;
pub mod shards;
mod storage_health;
mod strict;
pub mod strict_client;
mod strict_scans;
pub mod table_checks;
pub mod table_names;
mod tasks;
mod views;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};

use bytes::Bytes;
use tokio::runtime::RuntimeFlavor;
use tokio::sync::oneshot;

pub use access::signing_secret_pads;
pub use admin::{AdminError, UploadOptions, UploadResult};
pub use diagnostics::{JobSource, MissingNodes};
pub use history::HistoryEvent;
pub use history::tail::HistoryTail;
pub use hot_keys::{ClusterHotKeys, HotKey, KeyAccess};
pub use kinfold_reconcile::registry::{UploadCheck, ValidatedUpload};
pub use lifecycle::NotReadyError;
pub use live_clients::ItemEvent;
pub use live_clients::RelayHandler;
use machine_lock::MachineLock;
pub use module_logs::ClusterModuleLog;
pub use no_modules::NoModules;
pub use recovery::RecoveryResult;
pub use strict::{DegradedPartitions, StrictTablesStatus};
use tasks::Inbox;
pub use views::{
    ClusterView, KeyPlacementView, MemberView, PartitionMapView, PreferenceListEntry, TransferView,
};

use kinfold_base::clock::Clock;
use kinfold_causality::id::{ClusterId, Partition, RingPosition, TableId};
use kinfold_cluster::access::limits::{TokenBuckets, Usage};
use kinfold_cluster::catalog::{Catalog, ChangeOutcome, Digest};
use kinfold_protocol::changes::ChangeFeedPage;
use kinfold_protocol::diagnostics::DiagnosticsResponse;
use kinfold_protocol::effect::{
    BucketHashes, Effect, RequestId, ScanPage, StoreError, StoreReply, StoreRequest,
};

use crate::metrics::Metrics;
use kinfold_causality::pending::PendingMap;
pub use kinfold_protocol::machine::Tables;
use kinfold_protocol::machine::{Machine, PublishError};
use kinfold_protocol::message::{Rejection, Response};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_reconcile::ModuleRunner;
pub use kinfold_reconcile::ModuleStats;
use kinfold_reconcile::dry_run::DryRunSandbox;
pub use kinfold_reconcile::quarantine::{LastFailure, ModuleHealth};
use kinfold_store::Store;
use kinfold_strict::request::Response as StrictResponse;
use kinfold_transport::Transport;

/// The reason that a WebAssembly module was rejected or could not be stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ModuleError {
    #[error("{0}")]
    Invalid(String),
    #[error("{text}")]
    LawViolation { text: String, counterexample: serde_json::Value },
    #[error("the module could not be stored: {0}")]
    Storage(String),
}

/// Stores, validates and loads a node's WebAssembly modules. All methods may block.
pub trait ModuleRegistry: Send + Sync + 'static {
    /// Returns the digests of the modules that are ready to run on this node.
    fn loaded_digests(&self) -> Vec<Digest>;
    /// Returns a module's bytes as uploaded, or `None` if it is not stored on this node.
    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError>;
    /// Stores a module under its digest and prepares it for execution.
    fn install(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError>;
    /// Unloads a compiled module to free memory. Its bytes remain stored.
    fn unload(&self, digest: Digest);
    /// Returns whether a loaded module deduplicates retried operations.
    fn is_idempotent(&self, digest: Digest) -> bool;
    /// Validates a module and returns its metadata. Rejects a module whose merge function is not
    /// commutative, associative and idempotent, unless `check` accepts that.
    fn inspect(&self, bytes: &Bytes, check: &UploadCheck) -> Result<ValidatedUpload, ModuleError>;
    /// Creates a WebAssembly sandbox for dry runs, isolated from the sandboxes that serve requests.
    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError>;
    /// Returns a module's execution statistics.
    fn stats(&self, digest: Digest) -> ModuleStats;
    /// Returns the execution statistics of all modules.
    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats>;
    /// Returns a module's recent log entries on this node. Does no I/O.
    fn log_entries(&self, digest: Digest) -> Vec<LogEntry>;
}

/// The I/O services injected into a node.
pub struct NodeServices {
    pub clock: Arc<dyn Clock>,
    pub store: Arc<dyn Store>,
    pub module_runner: Arc<dyn ModuleRunner>,
    pub modules: Arc<dyn ModuleRegistry>,
    pub metrics: Arc<Metrics>,
}

/// Response channels of in-flight requests, by request id.
type ResponseChannels<T> = Mutex<BTreeMap<RequestId, oneshot::Sender<T>>>;

/// A running node: the protocol state machine, its I/O services and its in-flight requests.
pub struct Node {
    /// Weak self-reference, for callbacks that run on store and module threads.
    weak_self: Weak<Node>,
    name: Arc<str>,
    machine: MachineLock,
    services: NodeServices,
    /// The node's start time, in microseconds since the Unix epoch.
    started_us: u64,
    /// Whether the node is `kinfold dynamodb`.
    is_emulator: AtomicBool,
    /// Token buckets for the cluster-wide rate limits.
    rate_limits: Mutex<TokenBuckets>,
    hot_key_tracker: Mutex<hot_keys::HotKeyTracker>,
    /// The transport to peers. Set later by [`Node::start`], because creating the transport
    /// requires the node.
    transport: OnceLock<Arc<dyn Transport>>,
    job_source: OnceLock<JobSource>,
    relay_handler: OnceLock<RelayHandler>,
    inbox: Arc<Inbox>,
    /// Response channels of in-flight item requests on eventually consistent tables.
    pending_item_requests: Mutex<PendingMap<RequestId, oneshot::Sender<Response>>>,
    /// Response channels of catalog changes that are waiting for a quorum.
    pending_catalog_changes: ResponseChannels<Result<ChangeOutcome, PublishError>>,
    /// Response channels of in-flight scan requests.
    pending_scans: ResponseChannels<Result<ScanPage, Rejection>>,
    pending_feed_reads: ResponseChannels<Result<ChangeFeedPage, Rejection>>,
    pending_diagnostics: ResponseChannels<Option<DiagnosticsResponse>>,
    pending_checksums: ResponseChannels<Result<BucketHashes, Rejection>>,
    /// Response channels of in-flight requests on strict tables.
    pending_strict_requests: Mutex<PendingMap<RequestId, oneshot::Sender<StrictResponse>>>,
    item_watchers: item_watch::ItemWatchers,
    feed_subscribers: change_feed::FeedSubscribers,
    history_tails: history::tail::HistoryTails,
    complete_indexes: indexes::CompleteIndexes,
    /// Limits the node to one dry run at a time.
    dry_run_permits: Arc<tokio::sync::Semaphore>,
    /// Allows only one preflight check at a time. A preflight check tests a table or module change
    /// on sampled items before the change is applied.
    preflight_lock: tokio::sync::Mutex<()>,
    schema_checks: schema_checks::SchemaChecks,
    next_request_id: AtomicU64,
    /// The partition count, cached because every request needs it and it never changes within a
    /// cluster.
    cached_partition_count: OnceLock<u32>,
    tables: RwLock<Arc<Tables>>,
    catalog: RwLock<Arc<Catalog>>,
    is_shutting_down: AtomicBool,
    config_status: config_file::ConfigStatus,
    /// Whether clients are directed to other nodes because shutdown is imminent. Requests are still
    /// served.
    shutdown_announced: AtomicBool,
    /// Whether an operator has drained the node, which directs clients to other nodes.
    is_drained: AtomicBool,
    is_importing: AtomicBool,
    /// Handle for spawning tasks from store and sandbox threads, which are outside the Tokio
    /// runtime.
    runtime: tokio::runtime::Handle,
    /// Whether the Tokio runtime is single-threaded. If so, client requests are queued and
    /// processed in batches, which saves about 10% CPU through cache locality. On a multi-threaded
    /// runtime, one thread's batch would block the other threads.
    is_single_threaded: bool,
    /// Serializes read-modify-write changes to the catalog and membership.
    admin_lock: tokio::sync::Mutex<()>,
    /// Serializes read-modify-write updates of table definitions. Acquire this lock before
    /// `admin_lock`.
    table_edit_lock: Arc<tokio::sync::Mutex<()>>,
    /// The membership as last logged, used to log only the differences.
    logged_members: Mutex<cluster_events::MemberDescriptions>,
}

/// Returns the response for a request rejected during shutdown.
fn shutting_down_response() -> Response {
    Response::Rejected(Rejection::NotReady("the node is shutting down".to_owned()))
}

/// Locks a mutex, ignoring poisoning. Only the state machine can be left inconsistent by a panic,
/// and [`MachineLock`] exits the process in that case.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Completes an in-flight request. The response is discarded if the caller has stopped waiting.
fn send_response<T>(channels: &ResponseChannels<T>, request: RequestId, response: T) {
    if let Some(caller) = lock(channels).remove(&request) {
        let _ignored = caller.send(response);
    }
}

impl Node {
    /// Creates a node on the current Tokio runtime. It stays idle until [`Node::start`] is called.
    pub fn new(name: Arc<str>, machine: Machine, services: NodeServices) -> Arc<Self> {
        let tables = machine.tables().clone();
        let catalog = Arc::new(machine.catalog().clone());
        let logged_members = cluster_events::describe_members(&machine);
        let runtime = tokio::runtime::Handle::current();
        let is_single_threaded = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        Arc::new_cyclic(|weak_self| Node {
            weak_self: weak_self.clone(),
            name,
            machine: MachineLock::new(machine),
            started_us: services.clock.now().wall_us,
            services,
            is_emulator: AtomicBool::new(false),
            rate_limits: Mutex::default(),
            hot_key_tracker: Mutex::default(),
            transport: OnceLock::new(),
            job_source: OnceLock::new(),
            relay_handler: OnceLock::new(),
            inbox: Arc::default(),
            pending_item_requests: Mutex::default(),
            pending_catalog_changes: Mutex::default(),
            pending_scans: Mutex::default(),
            pending_feed_reads: Mutex::default(),
            pending_diagnostics: Mutex::default(),
            pending_checksums: Mutex::default(),
            pending_strict_requests: Mutex::default(),
            item_watchers: item_watch::ItemWatchers::default(),
            feed_subscribers: change_feed::FeedSubscribers::default(),
            history_tails: history::tail::HistoryTails::default(),
            complete_indexes: indexes::CompleteIndexes::default(),
            dry_run_permits: Arc::new(tokio::sync::Semaphore::new(1)),
            preflight_lock: tokio::sync::Mutex::default(),
            schema_checks: schema_checks::SchemaChecks::default(),
            next_request_id: AtomicU64::new(1),
            cached_partition_count: OnceLock::new(),
            tables: RwLock::new(tables),
            catalog: RwLock::new(catalog),
            is_shutting_down: AtomicBool::new(false),
            config_status: config_file::ConfigStatus::default(),
            shutdown_announced: AtomicBool::new(false),
            is_drained: AtomicBool::new(false),
            is_importing: AtomicBool::new(false),
            runtime,
            is_single_threaded,
            admin_lock: tokio::sync::Mutex::default(),
            table_edit_lock: Arc::default(),
            logged_members: Mutex::new(logged_members),
        })
    }

    /// Attaches the transport, executes the state machine's initial effects and spawns the
    /// background tasks, which run until the node is dropped.
    ///
    /// `on_join` is called with the cluster id once the node belongs to a cluster.
    pub fn start(
        &self,
        transport: Arc<dyn Transport>,
        initial_effects: Vec<Effect>,
        on_join: impl Fn(ClusterId) + Send + 'static,
    ) {
        transport.set_min_format_version(self.catalog().min_format_version());
        let is_first_start = self.transport.set(transport).is_ok();
        assert!(is_first_start, "a node is started once");
        self.update_machine(|_, _| ((), initial_effects));
        let loaded_digests = self.services.modules.loaded_digests();
        self.announce_loaded_modules(loaded_digests);
        tasks::start(self.inbox.clone(), self.weak_self.clone(), on_join);
    }

    /// Logs the node's readiness whenever it changes, so that operators can see why a node is not
    /// ready.
    fn log_readiness_change(&self, last_reason: &mut Option<String>) {
        let reason = self.serving_health().err().map(|reason| reason.to_string());
        if reason != *last_reason {
            match &reason {
                Some(cause) => tracing::info!(node = %self.name, "not ready: {cause}"),
                None => tracing::info!(node = %self.name, "ready"),
            }
            *last_reason = reason;
        }
    }

    fn to_arc(&self) -> Arc<Node> {
        self.weak_self.upgrade().expect("the caller holds a reference to the node")
    }

    fn transport(&self) -> &Arc<dyn Transport> {
        self.transport.get().expect("a node is started before it is stepped")
    }

    /// Returns the node's configured name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the node's metrics registry.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.services.metrics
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
        let cached_count = self.cached_partition_count.get().copied();
        let partition_count = cached_count.or_else(|| {
            let machine = self.machine.lock();
            let partition_count = machine.ring()?.layout().partitions();
            // Cache the partition count only once the node is ready. Until then, the node may still
            // join a different cluster.
            if machine.readiness().is_ok() {
                self.cached_partition_count.get_or_init(|| partition_count);
            }
            Some(partition_count)
        });
        partition_count.map_or_else(Partition::default, |partition_count| {
            RingPosition::from_key(table, partition_key).partition(partition_count)
        })
    }

    /// Adds a request's reads and writes to the table's metrics.
    pub fn record_table_usage(&self, table: TableId, name: &Arc<str>, usage: Usage) {
        self.services.metrics.record_table_usage(table, name, usage);
    }

    /// Returns whether the node is in a cluster and has all its data. False while it is being
    /// rebuilt from peers.
    pub fn is_rebuilt(&self) -> bool {
        let machine = self.machine.lock();
        machine.membership().cluster().is_some() && machine.membership().is_synced_for_reads()
    }

    /// Returns whether this node has bootstrapped its cluster since the process started.
    pub fn has_bootstrapped(&self) -> bool {
        self.machine.lock().membership().has_bootstrapped()
    }

    /// Returns the number of in-flight requests, including forwarded ones.
    pub fn in_flight_requests(&self) -> usize {
        let pending_count = self.machine.lock().pending_request_count();
        pending_count.max(
            lock(&self.pending_item_requests).len() + lock(&self.pending_strict_requests).len(),
        )
    }

    /// Submits a store request immediately, bypassing the state machine. Returns the future reply.
    fn call_store(
        &self,
        request: StoreRequest,
    ) -> impl Future<Output = Result<StoreReply, StoreError>> + use<> {
        let (reply_sender, reply) = oneshot::channel();
        // Ignore a failed send: the store still executes the request after the caller has dropped
        // this future.
        let callback = Box::new(move |result| drop(reply_sender.send(result)));
        self.services.store.submit(request, callback);
        async {
            reply.await.unwrap_or_else(|_| Err(StoreError::Io("the store was closed".to_owned())))
        }
    }
}
