//! Starts a node by creating and connecting its components.
//!
//! Only this module and the placeholder node refer to the concrete adapters: SQLite for the store,
//! the WASM sandbox for modules, and HTTP for the transport.
//!
//! Guarantees: no request is served before the node knows its tables.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use kinfold_base::clock::{Clock, SeededRng};
use kinfold_cluster::catalog::{Catalog, Digest};
use kinfold_cluster::membership::{GossipTiming, MembershipRecord, StartupPhase};
use kinfold_node::config_file::ConfigApplier;
use kinfold_node::host::spawn_compilation;
use kinfold_node::metrics::Metrics;
use kinfold_node::{ModuleError, ModuleRegistry, ModuleStats, Node, NodeServices, cluster_events};
use kinfold_protocol::effect::{Effect, Input, StoreError, StoreRequest};
use kinfold_protocol::format;
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_protocol::module_violations::ModuleViolation;
use kinfold_reconcile::ModuleRunner;
use kinfold_reconcile::audit::AuditRunner;
use kinfold_reconcile::dry_run::DryRunSandbox;
use kinfold_reconcile::quarantine::QuarantineRunner;
use kinfold_reconcile::registry::{
    LoadError, Registry, UploadCheck, UploadError, ValidatedUpload, describe_built_ins,
};
use kinfold_reconcile::single_flight::SingleFlightRunner;
use kinfold_reconcile::version_fallback::VersionFallbackRunner;
use kinfold_reconcile::wasm::{Sandbox, WorkerPool};
use kinfold_store::Store;
use kinfold_store::sqlite::{self, SqliteStore, StoreOptions};
use kinfold_store::startup::Startup;
use kinfold_transport::DeliverFn;
use kinfold_transport::http::HttpTransport;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::admission::{self, AdmissionController, StartupState};
use super::host::{self, Host};
use super::placeholder::StartupPlaceholder;
use super::{EXIT_FAILED_SYNC, directory, health_warnings, reload, sole_replicas, unused_modules};
use crate::config::{Config, Durability};

/// Gives the node access to WASM modules through the on-disk registry and the sandbox.
struct RegistryModules {
    registry: Arc<Registry>,
    rng: std::sync::Mutex<SeededRng>,
}

fn storage_error(error: impl std::fmt::Display) -> ModuleError {
    ModuleError::Storage(error.to_string())
}

fn upload_error(error: UploadError) -> ModuleError {
    let text = error.to_string();
    match error {
        UploadError::Invalid(_) => ModuleError::Invalid(text),
        UploadError::LawViolation { counterexample, .. } => {
            ModuleError::LawViolation { text, counterexample }
        }
    }
}

impl RegistryModules {
    fn next_seed(&self) -> Result<u64, ModuleError> {
        Ok(self.rng.lock().map_err(storage_error)?.next_u64())
    }
}

impl ModuleRegistry for RegistryModules {
    fn loaded_digests(&self) -> Vec<Digest> {
        self.registry.sandbox().stats().into_keys().collect()
    }

    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError> {
        self.registry.bytes(digest).map_err(storage_error)
    }

    fn install(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError> {
        self.registry.store(digest, bytes).map_err(storage_error)?;
        match self.registry.load(digest) {
            Ok(_) => Ok(()),
            Err(LoadError::Invalid(error)) => Err(ModuleError::Invalid(error.to_string())),
            Err(error) => Err(storage_error(error)),
        }
    }

    fn unload(&self, digest: Digest) {
        self.registry.sandbox().unload(digest);
    }

    fn is_idempotent(&self, digest: Digest) -> bool {
        let loaded_module = self.registry.sandbox().get_module(digest);
        loaded_module.is_some_and(|loaded_module| loaded_module.supports_idempotency())
    }

    fn interfaces(&self, digest: Digest) -> Option<kinfold_cluster::catalog::ModuleInterfaces> {
        Some(self.registry.sandbox().get_module(digest)?.interfaces())
    }

    fn inspect(&self, bytes: &Bytes, check: &UploadCheck) -> Result<ValidatedUpload, ModuleError> {
        self.registry.validate_upload(bytes, check, self.next_seed()?).map_err(upload_error)
    }

    fn inspect_use(&self, bytes: &Bytes, check: &UploadCheck) -> Result<Vec<String>, ModuleError> {
        self.registry.validate_use(bytes, check, self.next_seed()?).map_err(upload_error)
    }

    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError> {
        DryRunSandbox::beside(self.registry.sandbox()).map_err(storage_error)
    }

    fn stats(&self, digest: Digest, is_selected: &dyn Fn(&str) -> bool) -> ModuleStats {
        let loaded_module = self.registry.sandbox().get_module(digest);
        loaded_module.map(|module| module.table_stats(is_selected)).unwrap_or_default()
    }

    fn log_entries(&self, digest: Digest) -> Vec<LogEntry> {
        let loaded_module = self.registry.sandbox().get_module(digest);
        loaded_module.map(|loaded_module| loaded_module.log.entries()).unwrap_or_default()
    }

    fn violations(&self) -> Vec<ModuleViolation> {
        self.registry.sandbox().violations.entries()
    }

    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats> {
        self.registry.sandbox().stats()
    }
}

/// Logs a failed commit and exits the process, because the page cache cannot be trusted after a
/// failed fsync. The failed write was never acknowledged. After a restart, the node recovers
/// missing data from its peers.
fn exit_after_failed_commit(host: &dyn Host, node: &str, error: &StoreError) {
    let message = format!(
        "kinfold: node {node} is exiting because its disk failed to persist a write ({error}); \
         check the disk, then restart the node"
    );
    host.exit(EXIT_FAILED_SYNC, &message);
}

/// Exits the process if the data directory is deleted or replaced.
async fn exit_if_data_dir_lost(host: Arc<dyn Host>, name: String, dir: PathBuf, node: Weak<Node>) {
    if let Some(lost_path) = directory::watch_data_dir(dir, node).await {
        let message = format!(
            "kinfold: node {name} is exiting because {} was deleted or replaced while it ran; \
             data stored since then is lost; restart the node to rebuild it from its peers",
            lost_path.display()
        );
        host.exit(EXIT_FAILED_SYNC, &message);
    }
}

/// Builds the WASM module runner: the worker pool, wrapped in layers that audit merges, quarantine
/// failing modules, fall back to other module versions, and deduplicate identical calls.
fn build_module_runner(
    workers: Arc<WorkerPool>,
    clock: &Arc<dyn Clock>,
) -> anyhow::Result<Arc<dyn ModuleRunner>> {
    let sandbox = workers.sandbox().clone();
    let audit_runner = AuditRunner::start(workers, sandbox, clock.clone())
        .context("failed to start the audit of merges")?;
    let quarantine_runner = Arc::new(QuarantineRunner::new(Arc::new(audit_runner), clock.clone()));
    let fallback_runner = Arc::new(VersionFallbackRunner::new(quarantine_runner, clock.clone()));
    Ok(Arc::new(SingleFlightRunner::new(fallback_runner)))
}

/// The components of a running node, which are shut down after its connections have closed.
pub(super) struct NodeComponents {
    pub node: Arc<Node>,
    pub store: Arc<SqliteStore>,
    pub transport: Arc<HttpTransport>,
    pub workers: Arc<WorkerPool>,
    pub metrics: Arc<Metrics>,
    pub config_applier: Arc<ConfigApplier>,
    /// Tasks that watch the rebuild and the peers. They are cancelled when the shutdown begins.
    pub monitors: JoinSet<()>,
}

/// Interval between checks of whether the node has finished rebuilding lost data from its peers.
const REBUILD_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until the rebuild from peers has finished and the node has recorded what no peer had. Then
/// clears the stores' flags of lost items.
async fn record_rebuild_completion(node: Arc<Node>, store: Arc<SqliteStore>) {
    while !node.cluster.is_rebuilt() {
        tokio::time::sleep(REBUILD_POLL_INTERVAL).await;
    }
    if store.needs_rebuild() && node.cluster.has_bootstrapped() {
        node.storage.report_lost_catalog();
    }
    if store.has_strict_loss() {
        node.storage.report_lost_strict_items();
    }
    while !node.storage.is_data_loss_saved() {
        tokio::time::sleep(REBUILD_POLL_INTERVAL).await;
    }
    let clear_flags = move || store.mark_rebuilt().and_then(|()| store.clear_strict_loss());
    let result = host::spawn_blocking(clear_flags).await;
    match result {
        Ok(Ok(())) => tracing::info!("rebuild finished"),
        Ok(Err(error)) => {
            tracing::error!(%error, "failed to record that the rebuild finished; it will run again at the next start")
        }
        Err(error) => tracing::debug!(%error, "the node was stopping"),
    }
}

/// Writes a node metadata record and waits until it is durable.
async fn put_metadata_record(
    store: &SqliteStore,
    name: &'static str,
    bytes: Vec<u8>,
) -> anyhow::Result<()> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let bytes = bytes.into();
    let callback = Box::new(move |reply| {
        // The receiver is gone only if the startup was cancelled.
        let _send_result = sender.send(reply);
    });
    store.submit(StoreRequest::PutMeta { name, bytes }, callback);
    let reply = receiver.await.context("the store was closed")?;
    match reply {
        Err(StoreError::Full) => anyhow::bail!(
            "failed to start because the disk of the data directory is full; free disk space, \
             then restart the node"
        ),
        reply => reply.with_context(|| format!("the record {name:?} cannot be stored"))?,
    };
    Ok(())
}

/// Logs a warning if this node bootstrapped a new, empty cluster although its config file defines
/// tables, which may mean that the data directory or the seeds are wrong.
fn warn_if_bootstrapped(config: &Config, node: &Node) {
    if node.cluster.has_bootstrapped() && config.node.warn_on_bootstrap && !config.tables.is_empty()
    {
        let data_dir = std::path::absolute(&config.node.data_dir).unwrap_or_default();
        tracing::warn!(
            node = %config.node.name, data_dir = %data_dir.display(),
            "this node bootstrapped a new, empty cluster: it found none in its data directory or at its seeds. If it had one before, stop it and check both"
        );
    }
}

/// Loads the persisted membership state, or `None` for a new node. Marks the node for a rebuild if
/// its store lost items or is stale.
fn load_membership(
    store: &SqliteStore,
    startup_state: &StartupState,
    dir: &Path,
) -> anyhow::Result<Option<MembershipRecord>> {
    let record =
        store.read_metadata(MEMBERSHIP_RECORD).context("the membership record cannot be read")?;
    let mut persisted_membership = match &record {
        _ if startup_state.membership.is_some() => startup_state.membership.clone(),
        None => None,
        Some(bytes) => Some(Machine::decode_membership_record(bytes).with_context(|| {
            format!("the membership record in {} cannot be used", dir.display())
        })?),
    };
    if let Some(persisted_membership) = &mut persisted_membership {
        if store.needs_rebuild() {
            tracing::warn!("this node's store lost items; rebuilding from the other replicas");
        }
        if store.needs_rebuild() || startup_state.is_data_dir_stale {
            persisted_membership.mark_data_lost();
        }
    }
    Ok(persisted_membership)
}

async fn open_store(
    host: Arc<dyn Host>,
    config: &Config,
    rng: &mut SeededRng,
) -> anyhow::Result<Arc<SqliteStore>> {
    let durability = match config.node.durability {
        Durability::Commit => sqlite::Durability::Commit,
        Durability::Os => sqlite::Durability::Os,
    };
    let name = config.node.name.clone();
    let exiting_host = host.clone();
    let options = StoreOptions {
        durability,
        on_failed_commit: Some(Arc::new(move |error| {
            exit_after_failed_commit(&*exiting_host, &name, error)
        })),
        ..StoreOptions::new(config.node.data_dir.clone(), rng.next_u64())
    };
    let data_dir = config.node.data_dir.clone();
    let task = host::spawn_blocking(move || {
        let store = host.open_store(options)?;
        sole_replicas::copy_back(&data_dir, &store)?;
        Ok(store)
    });
    task.await?
}

/// Opens the WASM sandbox and the module registry.
async fn open_sandbox(
    config: &Config,
    clock: Arc<dyn Clock>,
) -> anyhow::Result<(Arc<Registry>, Arc<WorkerPool>)> {
    let limits = config.sandbox_limits();
    let modules_dir = config.node.data_dir.join("modules");
    let compiled_dir = config.node.data_dir.join("compiled");
    let task = spawn_compilation(&Handle::current(), move || {
        let sandbox = Arc::new(Sandbox::new(limits, Some(compiled_dir))?);
        let registry = Arc::new(Registry::open(modules_dir, sandbox.clone())?);
        let workers = Arc::new(WorkerPool::start_with_clock(sandbox, clock)?);
        anyhow::Ok((registry, workers))
    });
    task.await?
}

/// Persists the metadata that the next startup needs to check that this node may rejoin the
/// cluster.
///
/// Must be called before the node contacts any peer. Otherwise peers could record a restart that is
/// missing from the data directory, and would later consider the directory stale.
async fn persist_startup_records(
    store: Arc<SqliteStore>,
    membership: Vec<u8>,
    startup_state: &StartupState,
    is_new_node: bool,
) -> anyhow::Result<()> {
    let mut records = startup_state.records.clone();
    records.extend([
        (MEMBERSHIP_RECORD, membership),
        (admission::DIR_LOCATION_RECORD, startup_state.original_dir_location.clone().into_bytes()),
    ]);
    if let Some(fork) = &startup_state.forked_cluster {
        records.push((admission::FORKED_CLUSTER_RECORD, serde_json::to_vec(fork)?));
    }
    if is_new_node {
        records.push((admission::INITIAL_FORMAT_RECORD, format::NEWEST.to_string().into_bytes()));
    }
    for (name, bytes) in records {
        put_metadata_record(&store, name, bytes).await?;
    }
    Ok(())
}

/// Precompiles the tables' modules so that the first request does not wait for compilation. The
/// compiled code cache usually makes this fast.
async fn load_modules(registry: Arc<Registry>, digests: Vec<Digest>) -> anyhow::Result<()> {
    let task = spawn_compilation(&Handle::current(), move || {
        for digest in digests {
            match registry.load(digest) {
                Ok(_) | Err(LoadError::NotFound(_)) => {}
                Err(error) => tracing::warn!(%digest, %error, "failed to load a module"),
            }
        }
    });
    Ok(task.await?)
}

/// Opens the store, loads the modules, and starts the node.
pub(super) async fn start(
    config: &Config,
    admission: &AdmissionController,
    startup_state: &StartupState,
    host: &Arc<dyn Host>,
    placeholder: &StartupPlaceholder<'_>,
) -> anyhow::Result<NodeComponents> {
    let clock = host.clock();
    let mut rng = SeededRng::from_system();
    let metrics = Arc::new(Metrics::new());
    let data_dir = config.node.data_dir.clone();
    let store = open_store(host.clone(), config, &mut rng).await?;
    let tables = reload::table_sections(config);
    for (name, bytes) in super::migrate::plan(|name| store.read_metadata(name), &tables)? {
        put_metadata_record(&store, name, bytes).await?;
    }
    let (registry, workers) = open_sandbox(config, clock.clone()).await?;
    let persisted_membership = load_membership(&store, startup_state, &data_dir)?;
    let is_new_node = persisted_membership.is_none();
    let catalog =
        persisted_membership.as_ref().map(|persisted_membership| &persisted_membership.catalog);
    let digests = catalog.map(Catalog::module_digests).unwrap_or_default();
    let seed = rng.next_u64();
    let identity = admission.identity(&startup_state.seeds);
    let address = identity.address.clone();
    let timing = GossipTiming::new(config.cluster.gossip_interval.as_millis() as u64);
    let startup = Startup {
        identity,
        timing: if startup_state.has_found_cluster { timing.expecting_cluster() } else { timing },
        membership: persisted_membership,
        bootstrap_options: startup_state.bootstrap_options.clone(),
        repair_settings: reload::repair_settings(config),
        rng,
    };
    // Long Raft logs take seconds to read, so keep that off the thread that serves health checks.
    let (stored_state, now) = (store.clone(), clock.now());
    let (machine, initial_effects) =
        host::spawn_blocking(move || startup.recover(&*stored_state, now)).await??;
    persist_startup_records(
        store.clone(),
        machine.encode_membership_record(),
        startup_state,
        is_new_node,
    )
    .await?;
    if !is_new_node {
        registry.sandbox().retain_code(&digests);
    }
    if !digests.is_empty() {
        placeholder.report_phase(StartupPhase::LoadingModules);
        load_modules(registry.clone(), digests).await?;
    }
    let services = NodeServices {
        clock: clock.clone(),
        store: store.clone(),
        module_runner: build_module_runner(workers.clone(), &clock)?,
        modules: Arc::new(RegistryModules {
            registry: registry.clone(),
            rng: std::sync::Mutex::new(SeededRng::from_seed(seed)),
        }),
        metrics: metrics.clone(),
    };
    let node = Node::new(config.node.name.clone(), machine, services);
    node.members.set_security_status(admission.secrets().security_status());
    let transport = start_with_transport(config, admission, &node, &address, initial_effects);
    let built_ins = if config.node.has_built_ins { describe_built_ins() } else { Vec::new() };
    node.admin.propose_built_ins(built_ins).await?;
    let config_applier = Arc::new(reload::start_applier(&node, config).await?);
    let mut monitors = JoinSet::new();
    if store.needs_rebuild() || store.has_strict_loss() {
        monitors.spawn(record_rebuild_completion(node.clone(), store.clone()));
    }
    let (name, weak_node) = (config.node.name.to_string(), Arc::downgrade(&node));
    tokio::spawn(exit_if_data_dir_lost(host.clone(), name, data_dir.clone(), weak_node));
    monitors.spawn(cluster_events::monitor_liveness(Arc::downgrade(&node)));
    monitors.spawn(health_warnings::monitor_health(Arc::downgrade(&node), config.clone()));
    monitors.spawn(unused_modules::remove_periodically(Arc::downgrade(&node), registry));
    Ok(NodeComponents { node, store, transport, workers, metrics, config_applier, monitors })
}

/// Creates the peer transport and starts the node, executing the effects that the state machine
/// produced at initialization.
fn start_with_transport(
    config: &Config,
    admission: &AdmissionController,
    node: &Arc<Node>,
    address: &str,
    initial_effects: Vec<Effect>,
) -> Arc<HttpTransport> {
    let receiving_node = Arc::downgrade(node);
    let deliver_inputs: DeliverFn =
        Arc::new(move |inputs: &mut Vec<Input>| match receiving_node.upgrade() {
            Some(node) => node.driver.step_with_inbox(inputs),
            None => inputs.clear(),
        });
    let identity = admission.secrets().identity(&config.node.name, address);
    // Set a stored cluster id before the first handshake. If the id changes during a handshake, the
    // peer rejects this node as unauthenticated.
    if let Some(cluster) = node.members.identity_record(None).cluster {
        identity.join_cluster(cluster);
    }
    let transport = Arc::new(HttpTransport::new(identity.clone(), deliver_inputs));
    let (node_config, weak_node) = (config.clone(), Arc::downgrade(node));
    node.start(transport.clone(), initial_effects, move |cluster| {
        identity.join_cluster(cluster);
        if let Some(node) = weak_node.upgrade() {
            warn_if_bootstrapped(&node_config, &node);
        }
    });
    transport
}
