//! Creates the components of a node, and connects them.

use std::sync::{Arc, Weak};

use kinfold_base::clock::Clock;
use kinfold_causality::id::ClusterId;
use kinfold_cluster::catalog::Catalog;
use kinfold_protocol::effect::Effect;
use kinfold_protocol::machine::Machine;
use kinfold_reconcile::ModuleRunner;
use kinfold_store::Store;
use kinfold_transport::Transport;

use crate::config_file::{ConfigApplier, ConfigFile, ConfigTarget, OnWritable};
use crate::dry_run::{DryRuns, Preflight};
use crate::machine_lock::MachineLock;
use crate::metrics::Metrics;
use crate::strict_client::StrictClient;
use crate::table_names::TableNames;
use crate::{
    AdminError, CatalogAdmin, ClusterState, Diagnostics, Driver, Feeds, HotKeyCounter, Indexes,
    LiveClients, MemberAdmin, MetricsExporter, ModuleRegistry, Modules, RateLimits, Readiness,
    ReplicationSupport, Requests, Scans, SchemaAudit, SchemaChecks, Storage, Tables, schema_audit,
    tasks,
};

/// The I/O services injected into a node.
#[derive(Clone)]
pub struct NodeServices {
    pub clock: Arc<dyn Clock>,
    pub store: Arc<dyn Store>,
    pub module_runner: Arc<dyn ModuleRunner>,
    pub modules: Arc<dyn ModuleRegistry>,
    pub metrics: Arc<Metrics>,
}

/// The components of a node. None of them refers to this type, except through the driver's effects.
pub struct Node {
    pub driver: Arc<Driver>,
    pub cluster: Arc<ClusterState>,
    pub readiness: Arc<Readiness>,
    pub requests: Arc<Requests>,
    pub scans: Arc<Scans>,
    pub feeds: Arc<Feeds>,
    pub indexes: Arc<Indexes>,
    pub modules: Arc<Modules>,
    pub storage: Arc<Storage>,
    pub table_names: Arc<TableNames>,
    pub preflight: Arc<Preflight>,
    pub admin: Arc<CatalogAdmin>,
    pub members: Arc<MemberAdmin>,
    pub dry_runs: Arc<DryRuns>,
    pub hot_keys: Arc<HotKeyCounter>,
    pub diagnostics: Arc<Diagnostics>,
    pub exporter: Arc<MetricsExporter>,
    pub rate_limits: Arc<RateLimits>,
    pub live_clients: Arc<LiveClients>,
    pub replication: Arc<ReplicationSupport>,
    pub schema_checks: Arc<SchemaChecks>,
    /// Which tables have a JSON Schema that cannot be used.
    pub schema_audit: Arc<SchemaAudit>,
    pub metrics: Arc<Metrics>,
}

impl Node {
    /// Creates a node on the current Tokio runtime. It stays idle until [`Node::start`] is called.
    pub fn new(name: Arc<str>, machine: Machine, services: NodeServices) -> Arc<Self> {
        let NodeServices { clock, store, module_runner, modules: registry, metrics } = &services;
        let machine = Arc::new(MachineLock::new(machine));
        let cluster = ClusterState::new(name, clock, &machine);
        let readiness = Readiness::new(&cluster);
        Arc::new_cyclic(|node: &Weak<Node>| {
            let driver = Driver::new(machine, services.clone(), node.clone());
            let requests = Requests::new(&driver, &cluster, &readiness);
            let scans = Scans::new(&driver, &cluster, &requests);
            let feeds = Feeds::new(&cluster, &readiness, &requests, metrics);
            let indexes = Indexes::new(&cluster, &requests);
            let modules = Modules::new(&driver, &cluster, registry, module_runner);
            let storage = Storage::new(&driver, &cluster, store);
            let table_names = TableNames::new(&driver, &cluster, &requests);
            let preflight = Preflight::new(&cluster, &scans, registry);
            let admin = CatalogAdmin::new(
                &driver,
                &cluster,
                &readiness,
                &requests,
                &table_names,
                &modules,
                &preflight,
                &feeds,
                &storage,
            );
            let members = MemberAdmin::new(&driver, &cluster, &readiness);
            let dry_runs = DryRuns::new(&cluster, &readiness, &preflight, registry);
            let hot_keys = HotKeyCounter::new(&cluster);
            let diagnostics = Diagnostics::new(
                &driver, &cluster, &readiness, &requests, &hot_keys, registry, store,
            );
            let exporter =
                MetricsExporter::new(&cluster, &readiness, &diagnostics, &modules, store, metrics);
            let rate_limits = RateLimits::new(clock);
            let live_clients = LiveClients::new(&driver);
            let replication =
                ReplicationSupport::new(&driver, &cluster, &readiness, &requests, &scans);
            Node {
                driver,
                cluster,
                readiness,
                requests,
                scans,
                feeds,
                indexes,
                modules,
                storage,
                table_names,
                preflight,
                admin,
                members,
                dry_runs,
                hot_keys,
                diagnostics,
                exporter,
                rate_limits,
                live_clients,
                replication,
                schema_checks: Arc::default(),
                schema_audit: Arc::default(),
                metrics: metrics.clone(),
            }
        })
    }

    /// Attaches the transport, executes the state machine's initial effects and spawns the
    /// background tasks, which run until the node is dropped.
    ///
    /// `on_join` is called with the cluster id once the node belongs to a cluster.
    pub fn start(
        self: &Arc<Self>,
        transport: Arc<dyn Transport>,
        initial_effects: Vec<Effect>,
        on_join: impl Fn(ClusterId) + Send + 'static,
    ) {
        self.driver.start(transport, initial_effects);
        self.modules.start();
        tokio::spawn(schema_audit::run(Arc::downgrade(self)));
        tasks::start(self.driver.inbox.clone(), Arc::downgrade(self), on_join);
    }

    /// Starts to apply `file`. Must be called before the node accepts connections from peers.
    ///
    /// # Errors
    ///
    /// Fails if a table can never be valid, or the last applied file cannot be read or stored.
    pub async fn apply_config_file(
        &self,
        file: ConfigFile,
        on_writable: OnWritable,
    ) -> Result<ConfigApplier, AdminError> {
        let target = ConfigTarget {
            cluster: self.cluster.clone(),
            readiness: self.readiness.clone(),
            admin: self.admin.clone(),
            modules: self.modules.clone(),
            diagnostics: self.diagnostics.clone(),
            storage: self.storage.clone(),
            on_writable,
        };
        ConfigApplier::start(target, file).await
    }

    /// Starts shutdown: rejects new requests, wakes long polls and lets in-flight requests finish.
    pub fn begin_shutdown(&self) {
        self.readiness.begin_shutdown();
        self.driver.lock().start_draining();
        self.feeds.wake_all();
    }

    /// Returns the node's configured name.
    pub fn name(&self) -> &str {
        self.cluster.name()
    }

    /// Short for [`ClusterState::tables`].
    pub fn tables(&self) -> Arc<Tables> {
        self.cluster.tables()
    }

    /// Short for [`ClusterState::catalog`].
    pub fn catalog(&self) -> Arc<Catalog> {
        self.cluster.catalog()
    }

    /// Short for [`Requests::strict`].
    pub fn strict(&self) -> StrictClient<'_> {
        self.requests.strict()
    }
}

impl Drop for Node {
    /// Ends the tasks that still use a component, because their responses would never arrive.
    fn drop(&mut self) {
        self.readiness.begin_shutdown();
        self.requests.abort_all();
    }
}
