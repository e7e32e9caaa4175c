//! Administrative operations on tables, modules and cluster membership.
//!
//! Guarantees: an acknowledged catalog change, including its module bytes, is durable on a majority
//! of the layout's nodes. A rejected definition or module changes nothing. An acknowledged leave or
//! removal is durable on this node and spreads by gossip.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, CatalogChangeError, ChangeOutcome, Digest, LawCheckResult,
    MAX_RECONCILERS, ModuleInfo,
};
use kinfold_cluster::membership::{LeaveError, RemoveError};
use kinfold_protocol::effect::{Effect, Input, RequestId, StoreError, StoreRequest};
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine, PublishError, RepairSettings};
use kinfold_protocol::message::Rejection;
use kinfold_reconcile::cancellation::{self, LAW_CHECK_TIMEOUT};
use tokio::sync::oneshot;

use crate::dry_run::{Coverage, DryRunReport, InvalidItem};
use crate::table_names::TableNameError;
use crate::{ModuleError, Node, UploadCheck, ValidatedUpload, host, lock};

/// The result of a module upload.
#[derive(Clone, Debug)]
pub struct UploadResult {
    pub module: ModuleInfo,
    /// False if the upload changed nothing, because the same module was already current.
    pub was_changed: bool,
    /// The extent of the check on stored items.
    pub coverage: Coverage,
}

/// Options for a module upload.
#[derive(Clone, Copy, Debug, Default)]
pub struct UploadOptions {
    /// Accept the module even if it violates a merge law, such as commutativity.
    pub accept_unlawful: bool,
    /// Whether a counterexample may quote values of the tables that use the module.
    pub may_quote_table_values: bool,
    /// Apply the upload even if it is unchecked, or stored items may become unreadable.
    pub is_confirmed: bool,
    /// Add the module only for tables that pin its digest, without making it the current version.
    pub keep_current_version: bool,
}

/// Free space below which the disk counts as full. The WAL grows in increments of this size.
const DISK_FULL_THRESHOLD_BYTES: u64 = 1 << 20;

/// The time that peers get to compile a built-in module on its first use, even on a busy machine.
const FIRST_USE_TIMEOUT_MS: u64 = 60_000;

/// The reason that an administrative operation failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AdminError {
    #[error("{0}")]
    InvalidTable(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("{text}")]
    LawViolated { text: String, counterexample: serde_json::Value },
    #[error("no table has this name")]
    NoSuchTable,
    #[error("no reconciler has this name or digest")]
    NoSuchReconciler,
    /// Another operation of the same kind is in progress on this node.
    #[error("{0}")]
    Busy(&'static str),
    /// The change would make stored items unreadable, and the operator has not confirmed it.
    #[error("{0}")]
    ConfirmationRequired(String),
    /// A dry run on sampled items found reads that would fail or return different values. The
    /// operator can force the change by passing `name` as the `confirm` parameter.
    #[error("{summary}; nothing was changed. Add ?confirm={name} if this is what you want")]
    BreakingChange { summary: String, name: String, reports: Arc<[DryRunReport]> },
    /// Sampled items fail a new JSON Schema or validator. `items` has a few of each table.
    #[error("{summary}; nothing was changed. Add ?confirm={name} if this is what you want")]
    InvalidItems { summary: String, name: String, items: Arc<[InvalidItem]> },
    /// The catalog rejected the change for a reason without a more specific variant.
    #[error(transparent)]
    Catalog(CatalogChangeError),
    #[error("{}", PublishError::QuorumUnmet { needed: *needed, got: *got, may_be_applied: *may_be_applied })]
    QuorumUnmet { needed: u32, got: u32, may_be_applied: bool },
    #[error(transparent)]
    TableName(TableNameError),
    #[error("{0}")]
    Leave(LeaveError),
    #[error("{0}")]
    Remove(RemoveError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

impl From<StoreError> for AdminError {
    fn from(error: StoreError) -> Self {
        AdminError::Rejected(match error {
            StoreError::Overloaded => Rejection::Overloaded,
            error => Rejection::Storage(error),
        })
    }
}

impl From<CatalogChangeError> for AdminError {
    fn from(error: CatalogChangeError) -> Self {
        match error {
            CatalogChangeError::InvalidTable(text) => AdminError::InvalidTable(text),
            CatalogChangeError::InvalidModule(text) => AdminError::InvalidModule(text),
            CatalogChangeError::NoSuchTable => AdminError::NoSuchTable,
            CatalogChangeError::NoSuchReconciler => AdminError::NoSuchReconciler,
            other => AdminError::Catalog(other),
        }
    }
}

impl From<PublishError> for AdminError {
    fn from(error: PublishError) -> Self {
        match error {
            PublishError::Change(error) => error.into(),
            PublishError::QuorumUnmet { needed, got, may_be_applied } => {
                AdminError::QuorumUnmet { needed, got, may_be_applied }
            }
            PublishError::Overloaded => AdminError::Rejected(Rejection::Overloaded),
            PublishError::NotReady(reason) => AdminError::Rejected(Rejection::NotReady(reason)),
        }
    }
}

impl From<ModuleError> for AdminError {
    fn from(error: ModuleError) -> Self {
        match error {
            ModuleError::Invalid(text) => AdminError::InvalidModule(text),
            ModuleError::LawViolation { text, counterexample } => {
                AdminError::LawViolated { text, counterexample }
            }
            ModuleError::Storage(text) => {
                AdminError::Rejected(Rejection::Storage(StoreError::Io(text)))
            }
        }
    }
}

/// Converts the panic or cancellation of a spawned task to an [`AdminError`].
pub(super) fn map_join_error<T>(
    result: Result<T, tokio::task::JoinError>,
) -> Result<T, AdminError> {
    result.map_err(|error| {
        AdminError::Rejected(Rejection::Storage(StoreError::Io(error.to_string())))
    })
}

/// Fails if `module` is unchecked, and the current version of `name` has passed the law check.
fn ensure_stays_checked(
    catalog: &Catalog,
    name: &str,
    module: &ModuleInfo,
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
    Err(AdminError::ConfirmationRequired(format!(
        "the law check could not test this version, which would replace a checked one; nothing was \
         changed. Give the module samples that it accepts: export an array named `samples` in \
         TypeScript, or implement `samples` in Rust. Add ?confirm={name} to deploy it unchecked"
    )))
}

impl Node {
    /// Sleeps after restoring `item_count` items from a backup, to give client requests priority.
    pub async fn throttle_restore(&self, item_count: usize) {
        let delay_ms = self.machine.lock().restore_delay_ms(item_count);
        if delay_ms > 0 {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        }
    }

    /// Updates the settings for background replica repair. Work in progress continues.
    pub fn set_repair_settings(&self, settings: RepairSettings) {
        self.machine.lock().set_repair_settings(settings);
    }

    /// Modifies the local catalog and waits until the change is durable on this node. Peers learn
    /// of it by gossip.
    pub(super) async fn update_local_catalog<T>(
        &self,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> Result<T, AdminError> {
        self.update_cluster_state(|machine, now| machine.change_catalog(now, change)).await
    }

    /// Applies `update` to the state machine's gossiped state, executes the effects, and waits
    /// until the state is durable on this node.
    pub(super) async fn update_cluster_state<T>(
        &self,
        update: impl FnOnce(&mut Machine, Now) -> (T, Vec<Effect>),
    ) -> Result<T, AdminError> {
        let result = self.update_machine(update);
        // Submit the record under the lock, so that it cannot replace a later one.
        let write = {
            let machine = self.machine.lock();
            let bytes = machine.encode_membership_record().into();
            self.call_store(StoreRequest::PutMeta { name: MEMBERSHIP_RECORD, bytes })
        };
        write.await?;
        Ok(result)
    }

    /// Returns the lock to hold during a read-modify-write of a table definition.
    pub fn table_edit_lock(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.table_edit_lock.clone()
    }

    /// Replicates a catalog change to a majority of nodes. To create or drop a table, use
    /// [`Node::publish_catalog_change`], which also reserves or releases its name.
    pub(super) async fn replicate_catalog_change(
        &self,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        let is_first_use = self.load_on_demand(&change).await?;
        let timeout_ms =
            if is_first_use { timeout_ms.max(FIRST_USE_TIMEOUT_MS) } else { timeout_ms };
        let changed_table = match &change {
            CatalogChange::SetTable { name, .. } => {
                Some((name.clone(), self.tables().get(name).cloned()))
            }
            _ => None,
        };
        let change_feed_table = match &change {
            CatalogChange::SetTable { name, definition, .. } => Some(name.clone())
                .filter(|_| definition.is_strict() && definition.changes.is_some()),
            _ => None,
        };
        let request = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, outcome) = oneshot::channel();
        lock(&self.pending_catalog_changes).insert(request, sender);
        self.step(Input::PublishCatalogChange { request, change, timeout_ms });
        let outcome = outcome.await;
        if let Some((name, previous)) = changed_table {
            self.strict().sync_changed_history(&name, previous.as_deref(), timeout_ms).await;
        }
        if let Some(table) = change_feed_table {
            self.start_change_feed(&table, timeout_ms).await;
        }
        match outcome {
            // If the local disk is full, report that as the cause instead of the missed quorum.
            Ok(Err(PublishError::QuorumUnmet { .. })) if self.has_full_disk() => {
                Err(StoreError::Full.into())
            }
            Ok(outcome) => Ok(outcome?),
            Err(_) => {
                let reason = "the node is shutting down".to_owned();
                Err(AdminError::Rejected(Rejection::NotReady(reason)))
            }
        }
    }

    /// Returns whether the disk is too full even for deletions.
    fn has_full_disk(&self) -> bool {
        let stats = self.services.store.stats();
        stats.disk_size_bytes > 0 && stats.disk_free_bytes < DISK_FULL_THRESHOLD_BYTES
    }

    /// Fails unless the node is ready. Before it has joined a cluster, catalog changes would be
    /// meaningless.
    pub(super) fn ensure_ready(&self) -> Result<(), AdminError> {
        self.readiness()
            .map_err(|reason| AdminError::Rejected(Rejection::NotReady(reason.to_string())))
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
        self.ensure_ready()?;
        let digest = Digest::of(&bytes);
        let catalog = self.catalog();
        let existing = catalog
            .reconciler(name)
            .filter(|existing| existing.current == digest || options.keep_current_version)
            .and_then(|existing| existing.module(digest));
        let ValidatedUpload { info: module, is_cut_short } = match existing {
            // Skip validation for a module that is already in the catalog. Still replicate the
            // change, because this upload may be a retry after a failed or lost response.
            Some(module) => ValidatedUpload {
                info: module.clone(),
                is_cut_short: module.is_law_check_cut_short,
            },
            None => {
                let is_at_reconciler_limit = catalog.reconcilers().count() >= MAX_RECONCILERS;
                if is_at_reconciler_limit && catalog.reconciler(name).is_none() {
                    let text = format!(
                        "there are {MAX_RECONCILERS} reconcilers already; delete one first"
                    );
                    return Err(AdminError::InvalidModule(text));
                }
                let check = UploadCheck {
                    accept_unlawful: options.accept_unlawful,
                    table_values: self.sample_table_values(name).await,
                    may_quote_table_values: options.may_quote_table_values,
                };
                self.validate_and_install(digest, bytes, check).await?
            }
        };
        let added_module = module.clone();
        let change = if options.keep_current_version {
            CatalogChange::AddModule { name: name.into(), module: added_module }
        } else {
            CatalogChange::SetReconciler { name: name.into(), module: added_module }
        };
        let mut coverage = Coverage::default();
        if !options.is_confirmed {
            if !options.keep_current_version {
                ensure_stays_checked(&self.catalog(), name, &module)?;
            }
            coverage = self.preflight_catalog_change(&change, name).await?;
        }
        let outcome = self.replicate_catalog_change(change, timeout_ms).await?;
        Ok(UploadResult {
            // Return the flag even if the catalog cannot store it yet.
            module: ModuleInfo { is_law_check_cut_short: is_cut_short, ..module },
            was_changed: outcome.was_changed,
            coverage,
        })
    }

    /// Validates a module on a blocking thread and installs it on this node.
    pub(super) async fn validate_and_install(
        &self,
        digest: Digest,
        bytes: Bytes,
        check: UploadCheck,
    ) -> Result<ValidatedUpload, AdminError> {
        let modules = self.services.modules.clone();
        // If the client disconnects, this future and the receiver are dropped, which cancels the
        // validation.
        let (cancel_sender, _cancel_guard) = oneshot::channel::<()>();
        let validation_task = host::spawn_blocking(&self.runtime, move || {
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
            upload.info.is_law_check_cut_short =
                self.all_members_support(ModuleInfo::CUT_SHORT_FORMAT_VERSION);
        }
        self.announce_loaded_modules(vec![digest]);
        Ok(upload)
    }

    /// Reports to the state machine which modules are loaded, and which of them deduplicate
    /// retries.
    pub(crate) fn announce_loaded_modules(&self, digests: Vec<Digest>) {
        let modules = &self.services.modules;
        let idempotent_digests = digests.iter().copied();
        let idempotent_digests: Vec<Digest> =
            idempotent_digests.filter(|digest| modules.is_idempotent(*digest)).collect();
        if !idempotent_digests.is_empty() {
            self.step(Input::DeduplicatingModules { digests: idempotent_digests });
        }
        self.step(Input::ModulesLoaded { digests });
    }

    /// Starts decommissioning this node. Idempotent.
    pub async fn leave(&self) -> Result<(), AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.ensure_ready()?;
        self.update_cluster_state(Machine::leave_cluster).await?.map_err(AdminError::Leave)?;
        tracing::info!(node = %self.name(), "leaving the cluster");
        Ok(())
    }

    /// Removes a failed member, given its name or id, and returns its name.
    pub async fn remove_member(&self, member: &str) -> Result<String, AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.ensure_ready()?;
        let member_to_remove = {
            let machine = self.machine.lock();
            let mut members = machine.membership().members();
            members
                .find(|candidate| {
                    *candidate.name == *member || candidate.node.to_string() == member
                })
                .map(|candidate| (candidate.node, candidate.name.to_string()))
        };
        let (node, name) = member_to_remove.ok_or(AdminError::Remove(RemoveError::UnknownNode))?;
        self.update_cluster_state(|machine, now| machine.remove_member(now, node))
            .await?
            .map_err(AdminError::Remove)?;
        tracing::info!(node = %self.name(), member = %name, "removed a member");
        Ok(name)
    }

    /// Adds the built-in reconcilers to the catalog, unless the cluster already knows their names.
    pub async fn propose_built_ins(
        &self,
        modules: Vec<(&'static str, ModuleInfo)>,
    ) -> Result<(), AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.update_local_catalog(|catalog| {
            for (name, module) in modules {
                catalog.propose_reconciler(name, module);
            }
        })
        .await?;
        // Refresh the cached catalog explicitly. The state machine detects changes by the catalog's
        // digest, which omits newly added built-in reconcilers for compatibility with earlier
        // releases.
        self.refresh_catalog(&self.machine.lock());
        Ok(())
    }
}
