//! The runtime of a kinfold node: drives the protocol state machine and performs its I/O.
//!
//! All protocol decisions are made by the I/O-free state machine in [`kinfold_protocol::machine`].
//! The [`Driver`] feeds it inputs (client requests, peer messages, timer ticks, I/O completions) and
//! executes the resulting effects on the store, the module runner and the transport.
//!
//! Everything else is a component that owns its state, and receives what it may use in its
//! constructor. [`Node::new`] connects them. A component that has only the [`ClusterState`] can read
//! the state machine, but not change it. The APIs submit their requests through [`Requests`].
//!
//! Guarantees: only one thread steps the state machine at a time. Every effect is executed exactly
//! once, in the order that [`kinfold_protocol::effect`] requires. A request continues even if its
//! client disconnects.

mod access;
mod admin;
pub mod cluster_events;
mod cluster_state;
pub mod config_file;
mod diagnostics;
mod driver;
pub mod dry_run;
mod effects;
mod feeds;
pub mod host;
mod hot_keys;
mod indexes;
mod live_clients;
mod machine_lock;
mod members;
pub mod metrics;
mod modules;
mod no_modules;
mod node;
pub mod planted_bugs;
mod readiness;
mod replication;
mod requests;
mod scans;
mod schema_audit;
mod schema_checks;
mod storage;
pub mod strict_client;
pub mod table_names;
mod tasks;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use access::{RateLimits, signing_secret_pads};
pub use admin::error::AdminError;
pub use admin::{CatalogAdmin, CatalogCorrection, UploadOptions, UploadResult};
pub use cluster_state::views::{
    ClusterView, KeyPlacementView, MemberView, PartitionMapView, PreferenceListEntry, TransferView,
};
pub use cluster_state::{ClusterState, shards};
pub use diagnostics::module_logs::ClusterModuleLog;
pub use diagnostics::strict_status::{DegradedPartitions, StrictTablesStatus};
pub use diagnostics::{Diagnostics, JobSource, MissingNodes};
pub use driver::Driver;
pub use feeds::Feeds;
pub use feeds::history::HistoryEvent;
pub use feeds::history::tail::HistoryTail;
pub use hot_keys::{ClusterHotKeys, HotKey, HotKeyCounter, KeyAccess};
pub use indexes::{EntryKeys, IndexPage, Indexes};
pub use kinfold_protocol::machine::Tables;
pub use kinfold_reconcile::ModuleStats;
pub use kinfold_reconcile::quarantine::{LastFailure, ModuleHealth};
pub use kinfold_reconcile::registry::{UploadCheck, ValidatedUpload};
pub use live_clients::{ItemEvent, LiveClients, RelayHandler};
pub use members::MemberAdmin;
pub use members::recovery::RecoveryResult;
pub use metrics::exporter::MetricsExporter;
pub use modules::registry::{ModuleError, ModuleRegistry};
pub use modules::{ModuleStatus, Modules, uses_other_name};
pub use no_modules::NoModules;
pub use node::{Node, NodeServices};
pub use readiness::{NotReadyError, Readiness};
pub use replication::ReplicationSupport;
pub use requests::Requests;
pub use scans::Scans;
pub use schema_audit::SchemaAudit;
pub use schema_checks::SchemaChecks;
pub use storage::Storage;

/// Locks a mutex, ignoring poisoning. Only the state machine can be left inconsistent by a panic,
/// and [`MachineLock`] exits the process in that case.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
