//! The modules on this node: uploaded, fetched from peers, or loaded from its disk.

pub(crate) mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, Digest, ModuleInfo, ModuleInterfaces, Table,
};
use kinfold_cluster::membership::Address;
use kinfold_protocol::effect::{Input, ModuleRequest, ModuleResponse};
use kinfold_protocol::message::{Message, Rejection, Response, ValueResponse};
use kinfold_protocol::render_with_module;
use kinfold_reconcile::cancellation::LAW_CHECK_TIMEOUT;
use kinfold_reconcile::quarantine::ModuleHealth;
use kinfold_reconcile::{ModuleRunner, cancellation};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::admin::error::map_join_error;
use crate::{
    AdminError, ClusterState, Driver, ModuleError, ModuleRegistry, ModuleStats, UploadCheck,
    ValidatedUpload, host,
};

/// What this node has seen of one version of a module.
#[derive(Clone, Debug, Default)]
pub struct ModuleStatus {
    pub stats: ModuleStats,
    pub health: ModuleHealth,
    /// The number of tables that use this version, and in which this node has seen it violate a law.
    pub unlawful_tables: usize,
}

/// Returns whether `table` uses the file `digest` under another name instead of `name`.
pub fn uses_other_name(catalog: &Catalog, table: &str, name: &str, digest: Digest) -> bool {
    let names = || catalog.table(table).into_iter().flat_map(|table| table.module_names());
    names().all(|used| &**used != name)
        && names()
            .filter_map(|used| catalog.reconciler(used))
            .any(|used| used.module(digest).is_some())
}

/// Installs and runs modules, and tells the state machine which of them are loaded.
pub struct Modules {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    registry: Arc<dyn ModuleRegistry>,
    module_runner: Arc<dyn ModuleRunner>,
    runtime: Handle,
}

impl Modules {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        registry: &Arc<dyn ModuleRegistry>,
        module_runner: &Arc<dyn ModuleRunner>,
    ) -> Arc<Self> {
        Arc::new(Modules {
            driver: driver.clone(),
            cluster: cluster.clone(),
            registry: registry.clone(),
            module_runner: module_runner.clone(),
            runtime: Handle::current(),
        })
    }

    /// Compiles the built-in modules that `change` needs. Returns whether it is the first to need a
    /// large one.
    pub(crate) async fn load_on_demand(&self, change: &CatalogChange) -> Result<bool, AdminError> {
        let catalog = self.cluster.catalog();
        let needed = catalog.validate_change(change).unwrap_or_default();
        self.load_built_ins(&needed).await?;
        Ok(built_ins_among(&catalog, &needed).iter().any(|module| {
            module.is_large_built_in() && !catalog.module_digests().contains(&module.digest)
        }))
    }

    /// Returns once the built-in modules among `digests` are loaded.
    pub(crate) async fn load_built_ins(&self, digests: &[Digest]) -> Result<(), AdminError> {
        let catalog = self.cluster.catalog();
        for module in built_ins_among(&catalog, digests) {
            let is_loaded = self.cluster.machine().is_module_loaded(module.digest);
            if !is_loaded && let Some(bytes) = self.bytes(module.digest) {
                self.install(module.digest, bytes).await?;
            }
        }
        Ok(())
    }

    /// Stores and loads a module that has already passed the upload checks.
    pub(crate) async fn install(&self, digest: Digest, bytes: Bytes) -> Result<(), AdminError> {
        let modules = self.registry.clone();
        let install =
            host::spawn_compilation(&self.runtime, move || modules.install(digest, &bytes));
        map_join_error(install.await)??;
        self.announce_loaded(vec![digest]);
        Ok(())
    }

    /// Loads any catalog modules that are stored locally but not loaded, such as after a restart or
    /// an upload that missed its quorum.
    pub(crate) fn load_local_modules(self: &Arc<Self>, catalog: &Catalog) {
        let loaded_digests: BTreeSet<Digest> = self.registry.loaded_digests().into_iter().collect();
        let missing_digests: Vec<Digest> = catalog
            .module_digests()
            .into_iter()
            .filter(|digest| !loaded_digests.contains(digest))
            .collect();
        if missing_digests.is_empty() {
            return;
        }
        let modules = self.clone();
        host::spawn_compilation(&self.runtime, move || {
            for digest in missing_digests {
                // Skip a module that is missing or corrupt on disk. The node fetches such a module
                // from a peer instead.
                let Ok(Some(bytes)) = modules.registry.bytes(digest) else {
                    continue;
                };
                match modules.registry.install(digest, &bytes) {
                    Ok(()) => modules.announce_loaded(vec![digest]),
                    Err(error) => tracing::warn!(%digest, %error, "failed to load a module"),
                }
            }
        });
    }

    /// Validates a module on a blocking thread and installs it on this node.
    pub(crate) async fn validate_and_install(
        &self,
        digest: Digest,
        bytes: Bytes,
        check: UploadCheck,
    ) -> Result<ValidatedUpload, AdminError> {
        let modules = self.registry.clone();
        // If the client disconnects, this future and the receiver are dropped, which cancels the
        // validation.
        let (cancel_sender, _cancel_guard) = oneshot::channel::<()>();
        let validation_task = host::spawn_compilation(&self.runtime, move || {
            let cancel_sender = Rc::new(cancel_sender);
            let cancellation = cancel_sender.clone();
            let is_client_connected = move || !cancellation.is_closed();
            let module =
                cancellation::run_cancellable(LAW_CHECK_TIMEOUT, is_client_connected, || {
                    modules.inspect(&bytes, &check)
                })?;
            if cancel_sender.is_closed() {
                return Err(ModuleError::Invalid("the client disconnected".to_owned()));
            }
            modules.install(digest, &bytes)?;
            Ok(module)
        });
        let mut upload = map_join_error(validation_task.await)??;
        if upload.is_cut_short {
            tracing::warn!(%digest, "the law check was cut short by its fuel or time limit");
            upload.info.is_law_check_cut_short = true;
        }
        self.announce_loaded(vec![digest]);
        Ok(upload)
    }

    /// Reports to the state machine which modules are loaded, and which of them deduplicate
    /// retries.
    pub(crate) fn announce_loaded(&self, digests: Vec<Digest>) {
        let modules = &self.registry;
        let idempotent_digests = digests.iter().copied();
        let idempotent_digests: Vec<Digest> =
            idempotent_digests.filter(|digest| modules.is_idempotent(*digest)).collect();
        if !idempotent_digests.is_empty() {
            self.driver.step(Input::DeduplicatingModules { digests: idempotent_digests });
        }
        self.driver.step(Input::ModulesLoaded { digests });
    }

    /// Returns the optional interfaces of a module, or `None` if it is not loaded.
    pub(crate) fn interfaces(&self, digest: Digest) -> Option<ModuleInterfaces> {
        self.registry.interfaces(digest)
    }

    /// Returns a module's bytes, or `None` if it is missing or unreadable on this node.
    pub fn bytes(&self, digest: Digest) -> Option<Bytes> {
        self.registry.bytes(digest).unwrap_or_else(|error| {
            tracing::warn!(%digest, %error, "failed to read a module");
            None
        })
    }

    /// Returns the statistics and health of each version of the module `name` on this node, without
    /// the tables that use the same file under another name.
    pub fn status(&self, catalog: &Catalog, name: &str) -> BTreeMap<Digest, ModuleStatus> {
        let versions = catalog.reconciler(name).map_or(&[][..], |definition| &definition.modules);
        let is_selected = |digest: Digest, table: &str| {
            versions.iter().any(|version| version.digest == digest)
                && !uses_other_name(catalog, table, name, digest)
        };
        let mut health = self.module_runner.module_health(&is_selected);
        let (mut violations, tables) = (self.registry.violations(), self.cluster.tables());
        violations.retain(|violation| {
            is_selected(violation.digest, &violation.table)
                && tables.get(&violation.table).is_some_and(|table| violation.is_active_in(table))
        });
        let status = versions.iter().map(|&ModuleInfo { digest, .. }| {
            let stats = self.registry.stats(digest, &|table| is_selected(digest, table));
            let health = health.remove(&digest).unwrap_or_default();
            let unlawful_tables = violations.iter().filter(|found| found.digest == digest).count();
            (digest, ModuleStatus { stats, health, unlawful_tables })
        });
        status.collect()
    }

    /// Runs a module request on this node.
    pub async fn call(&self, request: ModuleRequest) -> ModuleResponse {
        let (sender, response) = oneshot::channel();
        // The send fails only if the caller has stopped waiting.
        let on_complete = move |response, _fuel| drop(sender.send(response));
        self.module_runner.submit(request, Box::new(on_complete));
        response.await.unwrap_or(ModuleResponse::Overloaded)
    }

    /// Renders a data type's stored state as the value that clients see. Fails with
    /// [`Rejection::ReconcileFailed`] if the module does, and retryably if it could not run.
    pub async fn render_item(
        &self,
        table: &Table,
        key: &ItemKey,
        set: SiblingSet,
    ) -> Result<ValueResponse, Rejection> {
        // Rendering is synchronous, so a first pass only finds the request, if one is needed.
        let mut module_request = None;
        let mut response = render_with_module(table, key, set.clone(), |request| {
            module_request = Some(request.clone());
            ModuleResponse::Overloaded
        });
        if let Some(request) = module_request {
            let reply = self.call(request).await;
            if matches!(reply, ModuleResponse::Missing | ModuleResponse::Overloaded) {
                let reason = "the table's module is busy or has not arrived yet";
                return Err(Rejection::NotReady(reason.to_owned()));
            }
            response = render_with_module(table, key, set, |_| reply);
        }
        let reason = match response {
            Response::Value(value) => return Ok(value),
            Response::Siblings { reason, .. } => reason.unwrap_or_default(),
            _ => "the module rendered no value".to_owned(),
        };
        Err(Rejection::ReconcileFailed(reason))
    }

    /// Returns the execution statistics of all modules.
    pub(crate) fn all_stats(&self) -> BTreeMap<Digest, ModuleStats> {
        self.registry.all_stats()
    }

    /// Announces the modules that were loaded before the node started.
    pub(crate) fn start(&self) {
        self.announce_loaded(self.registry.loaded_digests());
    }

    /// Responds to a peer's request for a module.
    pub(crate) fn serve(self: &Arc<Self>, to: NodeId, address: Address, digest: Digest) {
        let modules = self.clone();
        host::spawn_blocking(&self.runtime, move || {
            let message = Message::FetchModuleResponse { digest, bytes: modules.bytes(digest) };
            modules.driver.transport().send(to, &address, message);
        });
    }

    /// Installs a module that a peer has sent.
    pub(crate) fn save(self: &Arc<Self>, digest: Digest, bytes: Bytes) {
        let modules = self.clone();
        host::spawn_compilation(&self.runtime, move || {
            match modules.registry.install(digest, &bytes) {
                Ok(()) => {
                    tracing::info!(%digest, "installed a module from a peer");
                    modules.announce_loaded(vec![digest]);
                }
                Err(error) => {
                    tracing::warn!(%digest, %error, "failed to install a module");
                    modules.driver.step(Input::ModuleSaveFailed { digest });
                }
            }
        });
    }
}

fn built_ins_among<'c>(catalog: &'c Catalog, digests: &[Digest]) -> Vec<&'c ModuleInfo> {
    let modules = catalog.reconcilers().flat_map(|(_, reconciler)| &reconciler.modules);
    modules.filter(|module| module.built_in && digests.contains(&module.digest)).collect()
}
