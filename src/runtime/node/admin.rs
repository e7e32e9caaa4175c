//! Administrative operations on tables and modules.
//!
//! Guarantees: an acknowledged catalog change, including its module bytes, is durable on a majority
//! of the layout's nodes. A rejected definition or module changes nothing.

pub(crate) mod error;
mod formats;
mod local_tables;
mod table_checks;
mod tables;

use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOutcome, Digest, LawCheckResult, MAX_RECONCILERS, ModuleInfo,
};
use kinfold_protocol::effect::{Effect, StoreError};
use kinfold_protocol::machine::PublishError;
use kinfold_protocol::message::Rejection;
use kinfold_reconcile::registry::{LinkedModule, link_wasi};
use tokio::runtime::Handle;

pub use self::formats::CatalogCorrection;
use crate::dry_run::{Coverage, Preflight};
use crate::table_names::TableNames;
use crate::{
    AdminError, ClusterState, Driver, Feeds, Modules, Readiness, Requests, Storage, UploadCheck,
    ValidatedUpload, host,
};

/// The result of a module upload.
#[derive(Clone, Debug)]
pub struct UploadResult {
    pub module: ModuleInfo,
    /// False if the upload changed nothing, because the same module was already current.
    pub was_changed: bool,
    /// The extent of the check on stored items.
    pub coverage: Coverage,
    /// The notes of the law check, if it ran.
    pub notes: Vec<String>,
    /// The module as it is stored.
    pub linked: LinkedModule,
}

/// Options for a module upload.
#[derive(Clone, Copy, Debug, Default)]
pub struct UploadOptions {
    /// Accept the module even if it violates a merge law, such as commutativity.
    pub accept_unlawful: bool,
    /// Whether a counterexample may quote values of the tables that use the module.
    pub may_quote_items: bool,
    /// Apply the upload even if it is unchecked, or stored items may become unreadable.
    pub is_confirmed: bool,
    /// Add the module only for tables that pin its digest, without making it the current version.
    pub keep_current_version: bool,
}

/// The time that peers get to compile a large built-in module, or several, on first use, even on a
/// busy machine.
pub(crate) const FIRST_USE_TIMEOUT_MS: u64 = 60_000;

/// Fails if `module` is unchecked, and the current version of `name` has passed the law check.
pub(crate) fn ensure_stays_checked(
    catalog: &Catalog,
    name: &str,
    module: &ModuleInfo,
    notes: &[String],
) -> Result<(), AdminError> {
    let current = catalog.reconciler(name).and_then(|entry| entry.module(entry.current));
    let is_current_checked = current.is_some_and(|current| {
        matches!(
            current.law_check,
            LawCheckResult::NoCounterexample { .. } | LawCheckResult::BuiltIn
        )
    });
    if module.law_check != LawCheckResult::Unchecked || !is_current_checked {
        return Ok(());
    }
    let notes = String::from_iter(notes.iter().map(|note| format!(" ({note})")));
    Err(AdminError::ConfirmationRequired(format!(
        "the law check could not test this version{notes}, which would replace a checked one; \
         nothing was changed. Give the module `samples` that it accepts, or add ?confirm={name} to \
         deploy it unchecked"
    )))
}

/// Changes the cluster's tables and modules.
pub struct CatalogAdmin {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    requests: Arc<Requests>,
    table_names: Arc<TableNames>,
    modules: Arc<Modules>,
    preflight: Arc<Preflight>,
    feeds: Arc<Feeds>,
    storage: Arc<Storage>,
    /// Serializes read-modify-write updates of table definitions.
    table_edit_lock: Arc<tokio::sync::Mutex<()>>,
    runtime: Handle,
}

impl CatalogAdmin {
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
        requests: &Arc<Requests>,
        table_names: &Arc<TableNames>,
        modules: &Arc<Modules>,
        preflight: &Arc<Preflight>,
        feeds: &Arc<Feeds>,
        storage: &Arc<Storage>,
    ) -> Arc<Self> {
        Arc::new(CatalogAdmin {
            driver: driver.clone(),
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            requests: requests.clone(),
            table_names: table_names.clone(),
            modules: modules.clone(),
            preflight: preflight.clone(),
            feeds: feeds.clone(),
            storage: storage.clone(),
            table_edit_lock: Arc::default(),
            runtime: Handle::current(),
        })
    }

    /// Replicates a catalog change to a majority of nodes. To create or drop a table, use
    /// [`CatalogAdmin::publish_catalog_change`], which also reserves or releases its name.
    pub(crate) async fn replicate_catalog_change(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        let is_first_use = self.modules.load_on_demand(&change).await?;
        let timeout_ms =
            if is_first_use { timeout_ms.max(FIRST_USE_TIMEOUT_MS) } else { timeout_ms };
        let changed_table = match &change {
            CatalogChange::SetTable { name, .. } => {
                Some((name.clone(), self.cluster.tables().get(name).cloned()))
            }
            _ => None,
        };
        let change_feed_table = match &change {
            CatalogChange::SetTable { name, definition, .. } => {
                (definition.is_strict() && definition.changes.is_some()).then(|| name.clone())
            }
            _ => None,
        };
        let outcome = self.requests.publish(change, timeout_ms).await;
        if let Some((name, previous)) = changed_table {
            self.requests
                .strict()
                .sync_changed_history(&name, previous.as_deref(), timeout_ms)
                .await;
        }
        if let Some(table) = change_feed_table {
            self.feeds.start_change_feed(&table, timeout_ms).await;
        }
        match outcome {
            // If the local disk is full, report that as the cause instead of the missed quorum.
            Ok(Err(PublishError::QuorumUnmet { .. })) if self.storage.has_full_disk() => {
                Err(StoreError::Full.into())
            }
            Ok(outcome) => Ok(outcome?),
            Err(_) => {
                let reason = "the node is shutting down".to_owned();
                Err(AdminError::Rejected(Rejection::NotReady(reason)))
            }
        }
    }

    /// Validates a module and adds it to the reconciler `name`, by default as the current version.
    /// `timeout_ms` limits replication, not validation.
    pub async fn add_reconciler(
        &self,
        name: &str,
        bytes: Bytes,
        options: UploadOptions,
        timeout_ms: u64,
    ) -> Result<UploadResult, AdminError> {
        self.readiness.ensure_ready()?;
        let linked = host::spawn_blocking(&self.runtime, || link_wasi(bytes)).await;
        let linked = error::map_join_error(linked)?
            .map_err(|error| AdminError::InvalidModule(error.to_string()))?;
        let upgrade = self.cluster.require_upgrade("wide arithmetic or a map type in a module");
        let linked = match upgrade {
            Ok(()) => linked,
            Err(error) => {
                let check = move || (!linked.uses_new_feature()).then_some(linked);
                error::map_join_error(host::spawn_blocking(&self.runtime, check).await)?
                    .ok_or(error)?
            }
        };
        let digest = Digest::of(&linked.bytes);
        let catalog = self.cluster.catalog();
        let existing = catalog
            .reconciler(name)
            .filter(|existing| existing.current == digest || options.keep_current_version)
            .and_then(|existing| existing.module(digest));
        let ValidatedUpload { info: module, is_cut_short, notes } = match existing {
            // Skip validation for a module that is already in the catalog. Still replicate the
            // change, because this upload may be a retry after a failed or lost response.
            Some(module) => ValidatedUpload {
                info: module.clone(),
                is_cut_short: module.is_law_check_cut_short,
                notes: Vec::new(),
            },
            None => {
                let is_at_reconciler_limit = catalog.reconcilers().count() >= MAX_RECONCILERS;
                if is_at_reconciler_limit && catalog.reconciler(name).is_none() {
                    let text = format!(
                        "there are {MAX_RECONCILERS} reconcilers already; delete one first"
                    );
                    return Err(AdminError::InvalidModule(text));
                }
                let mut tables = Vec::from_iter(catalog.resolve().into_values());
                tables.retain(|table| table.definition.reconciler.as_deref() == Some(name));
                let check = UploadCheck {
                    accept_unlawful: options.accept_unlawful,
                    items: self.preflight.sample_for_law_check(&tables).await,
                    may_quote_items: options.may_quote_items,
                };
                self.modules.validate_and_install(digest, linked.bytes.clone(), check).await?
            }
        };
        let added_module = module.clone();
        let change = if options.keep_current_version {
            CatalogChange::AddModule { name: name.into(), module: added_module }
        } else {
            CatalogChange::SetReconciler { name: name.into(), module: added_module }
        };
        self.preflight.check_options(&change).await?;
        let mut coverage = Coverage::default();
        if !options.is_confirmed {
            if !options.keep_current_version {
                ensure_stays_checked(&self.cluster.catalog(), name, &module, &notes)?;
            }
            coverage = self.preflight.check(&change, name).await?;
        }
        let outcome = self.replicate_catalog_change(change, timeout_ms).await?;
        Ok(UploadResult {
            // Return the flag even if the catalog cannot store it yet.
            module: ModuleInfo { is_law_check_cut_short: is_cut_short, ..module },
            was_changed: outcome.was_changed,
            coverage,
            notes,
            linked,
        })
    }

    /// Adds the built-in reconcilers to the catalog, unless the cluster already knows their names.
    pub async fn propose_built_ins(
        &self,
        modules: Vec<(&'static str, ModuleInfo)>,
    ) -> Result<(), AdminError> {
        self.driver
            .update_local_catalog(|catalog| {
                for (name, module) in modules {
                    catalog.propose_reconciler(name, module);
                }
            })
            .await?;
        // Refresh the cached catalog explicitly. The state machine detects changes by the catalog's
        // digest, which omits newly added built-in reconcilers for compatibility with earlier
        // releases.
        self.driver.update_machine(|_, _| ((), vec![Effect::CatalogChanged]));
        Ok(())
    }
}
