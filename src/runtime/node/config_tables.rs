//! Applies the table definitions in a node's config file to the cluster's catalog.
//!
//! Tables can also be changed at runtime, and the last change wins. The node therefore stores the
//! definitions that it last applied, and applies only the settings that were edited since.
//!
//! Guarantees: an unedited file changes nothing, and an edited setting changes only that setting.
//! When a node first reads its file, existing cluster definitions take precedence. An edit that
//! conflicts with the table or would make items unreadable is not applied, and is logged at each
//! startup until resolved.
//!
//! A setting is deferred until every node runs a release that supports it. All edits are deferred
//! until this node is ready, because its catalog may be stale just after startup. An edit that needs
//! a module is blocked until that module is uploaded, by the config file or by an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kinfold_causality::format::{FIRST_VERSION, NEWEST};
use kinfold_causality::id::TableId;
use kinfold_cluster::catalog::table_changes::{self, SettingsPatch};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, CatalogChangeError, TableDefinition, table_spec,
};
use kinfold_protocol::effect::{StoreError, StoreRequest};
use kinfold_protocol::format::record;
use kinfold_protocol::message::Rejection;
use kinfold_reconcile::registry::is_built_in;

use crate::config_modules::{ConfigModule, PendingUpload};
use crate::table_names::ReservationOutcome;
use crate::{AdminError, Node, NotReadyError, cluster_events, lock};

/// Name of the metadata record that holds the table definitions last applied from the config file.
const CONFIG_RECORD: &str = "config-tables";
/// Interval between readiness checks before the config file's edits are applied.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Interval between retries of config file edits that must wait for other nodes to start or be
/// upgraded.
const DEFERRED_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for reserving the names of new tables. The first strict table must wait until all nodes
/// have bootstrapped the Raft groups.
const NAME_RESERVATION_TIMEOUT_MS: u64 = 10_000;

/// Table definitions by table name, in their persisted form.
type TableDefinitions = record::ConfigTables;

/// The table definitions in a config file, and the modules that it provides for them.
#[derive(Clone, Debug, Default)]
pub struct ConfigTables {
    /// The config file's name, for log messages.
    pub file: String,
    pub tables: TableDefinitions,
    pub modules: Vec<ConfigModule>,
    /// Per table, the settings that the file specifies explicitly. All others are defaults.
    pub explicit_settings: BTreeMap<String, BTreeSet<String>>,
}

impl From<TableDefinitions> for ConfigTables {
    fn from(tables: TableDefinitions) -> Self {
        ConfigTables { tables, ..ConfigTables::default() }
    }
}

/// The planned effect of a config file edit on one table.
enum TableEdit {
    /// The catalog needs no update for this table.
    Unchanged,
    Set(Box<TableDefinition>),
    /// A new table's name could not be reserved yet, or stored items could not be checked yet.
    Deferred(AdminError),
    /// The edit needs another catalog change first, usually a module upload. Holds the reason.
    Blocked(String),
}

fn set_table_change(name: &str, definition: &TableDefinition) -> CatalogChange {
    CatalogChange::SetTable { name: name.into(), definition: definition.clone(), base: None }
}

/// Returns why `catalog` cannot accept the table yet, or `None` if it can.
fn blocking_reason(catalog: &Catalog, name: &str, definition: &TableDefinition) -> Option<String> {
    let error = catalog.validate_change(&set_table_change(name, definition)).err()?;
    let mut modules = definition.module_names();
    Some(match modules.find(|module| catalog.reconciler(module).is_none()) {
        Some(module) => format!(
            "[tables.{name}] of the config file is waiting for the module {module}, which is not \
             uploaded yet; `kinfold reconciler push FILE --name {module}` uploads it"
        ),
        None => format!("[tables.{name}] of the config file cannot be applied yet: {error}"),
    })
}

/// Returns whether the table has validation rules. It must not be created without them, because it
/// would accept invalid writes in the meantime.
fn has_validation(definition: &TableDefinition) -> bool {
    definition.validator.is_some() || definition.json_schema.is_some()
}

impl ConfigTables {
    /// Returns the table's settings that differ from the previously applied definition.
    fn edited_settings(
        &self,
        name: &str,
        applied_definition: Option<&TableDefinition>,
    ) -> SettingsPatch {
        let file_definition = &self.tables[name];
        match applied_definition {
            Some(applied_definition) => table_changes::diff(applied_definition, file_definition),
            // The table is new in the file, so treat only its explicit settings as edits.
            None => {
                let mut settings = file_definition.to_json();
                let explicit_settings = self.explicit_settings.get(name);
                settings.retain(|key, _| {
                    explicit_settings
                        .is_some_and(|explicit_settings| explicit_settings.contains(key))
                });
                settings
            }
        }
    }
}

/// The reason why an edit from the config file cannot be applied.
#[derive(Debug, thiserror::Error)]
enum TableEditError {
    #[error("sort_keys is fixed when a table is created")]
    SortKeysChanged,
    #[error(
        "the items of the table could not be read any more; `kinfold table set {name} \
         --reconciler … --confirm {name}` forces the change"
    )]
    ItemsUnreadable { name: String },
    #[error("{summary}; `kinfold table set {name} … --confirm {name}` forces the change")]
    BreakingChange { name: String, summary: String },
    #[error(transparent)]
    InvalidSettings(#[from] table_spec::TableSpecError),
}

/// The work that remains from one load of the config file.
struct PendingConfig {
    config: ConfigTables,
    uploads: Vec<PendingUpload>,
    /// The table definitions that have already taken effect.
    applied_definitions: TableDefinitions,
    is_first_read: bool,
    /// The value of `Node::config_generation` for this load.
    generation: u64,
    /// The reasons for blocked edits that were logged last.
    logged_blocks: BTreeMap<String, String>,
    has_logged_deferral: bool,
}

/// The condition on which the config file's edits are attempted again.
enum Retry {
    /// The node is ready.
    WhenReady,
    /// `DEFERRED_RETRY_INTERVAL` has passed, or the seeds respond if the edits wait for them.
    Later { at_ms: u64, waits_for_seeds: bool },
    /// The catalog is no longer this one.
    OnCatalogChange(Arc<Catalog>),
}

impl Retry {
    fn is_due(&self, node: &Node) -> bool {
        match self {
            Retry::WhenReady => true,
            Retry::Later { at_ms, waits_for_seeds } => {
                node.now_ms() >= *at_ms || (*waits_for_seeds && !node.has_unreachable_seeds())
            }
            Retry::OnCatalogChange(catalog) => !Arc::ptr_eq(catalog, &node.catalog()),
        }
    }
}

impl PendingConfig {
    /// Uploads the modules and applies the table edits once the node is ready. Retries until nothing
    /// remains, or until the config file is loaded again.
    async fn run(mut self, node: Weak<Node>) {
        let mut retry = Retry::WhenReady;
        while let Some(node) = node.upgrade() {
            let generation = node.config_generation.lock().await;
            if *generation != self.generation || node.is_shutting_down() {
                return;
            }
            let is_ready = node.machine.lock().readiness().is_ok();
            if is_ready && retry.is_due(&node) {
                let next_retry = self.attempt(&node).await;
                if !matches!(
                    next_retry,
                    Some(Retry::WhenReady | Retry::Later { waits_for_seeds: true, .. })
                ) {
                    node.is_creating_config_tables.store(false, Ordering::Relaxed);
                }
                let Some(next_retry) = next_retry else { return };
                retry = next_retry;
            }
            drop(generation);
            drop(node);
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    }

    /// Attempts the remaining work. Returns when to retry, or `None` if there is nothing to retry.
    async fn attempt(&mut self, node: &Node) -> Option<Retry> {
        let upload_deferral = node.upload_config_modules(&mut self.uploads).await;
        // A new cluster is briefly not ready when more nodes join during the upload checks.
        if node.machine.lock().readiness().is_err() {
            return Some(Retry::WhenReady);
        }
        let (catalog, has_unreachable_seeds) = (node.catalog(), node.has_unreachable_seeds());
        let (config, unsupported) = node.supported_by_all_nodes(&self.config);
        let mut table_deferral = unsupported.map(|error| error.to_string());
        let mut blocks = BTreeMap::new();
        let applied_definitions = self.applied_definitions.clone();
        match node
            .apply_edits(
                &config,
                applied_definitions,
                self.is_first_read,
                &mut table_deferral,
                &mut blocks,
            )
            .await
        {
            Ok(definitions) => self.applied_definitions = definitions,
            Err(error) => {
                tracing::error!(%error, file = config.file, "the tables of the config file were not applied");
                return None;
            }
        }
        for (table, reason) in &blocks {
            if self.logged_blocks.get(table) != Some(reason) {
                tracing::warn!(file = config.file, "{reason}");
            }
        }
        lock(&node.blocked_config_tables).clone_from(&blocks);
        self.logged_blocks = blocks;
        let waits_for_seeds = has_unreachable_seeds && lock(&node.pending_config_table).is_some();
        let Some(cause) = upload_deferral.or(table_deferral) else {
            return (!self.logged_blocks.is_empty()).then_some(Retry::OnCatalogChange(catalog));
        };
        if !std::mem::replace(&mut self.has_logged_deferral, true) {
            tracing::warn!(file = config.file, "a setting of the config file is deferred: {cause}");
        }
        Some(Retry::Later {
            at_ms: node.now_ms() + DEFERRED_RETRY_INTERVAL.as_millis() as u64,
            waits_for_seeds,
        })
    }
}

impl Node {
    /// Returns whether any seed node has not responded yet, which can delay the creation of strict
    /// tables.
    fn has_unreachable_seeds(&self) -> bool {
        !self.machine.lock().membership().unresponsive_seeds().is_empty()
    }

    /// Returns whether readiness must wait for the config file's tables to be created. Returns
    /// false if creation is waiting for seed nodes, because an orchestrator may start the seeds
    /// only after this node is ready.
    pub(super) fn is_creating_tables(&self) -> bool {
        let is_blocked_on_seeds = || {
            let has_tried = lock(&self.pending_config_table).is_some();
            has_tried && self.has_unreachable_seeds()
        };
        self.is_creating_config_tables.load(Ordering::Relaxed) && !is_blocked_on_seeds()
    }

    /// Succeeds if an unknown table can safely be reported as nonexistent. Otherwise returns the
    /// reason that the catalog may be incomplete.
    pub fn check_catalog_complete(&self) -> Result<(), NotReadyError> {
        self.readiness()?;
        let catalog = self.catalog();
        let is_missing = |name| catalog.table(name).is_none() && !catalog.is_deleted(name);
        match &*lock(&self.pending_config_table) {
            Some((name, cause)) if is_missing(name) => {
                Err(NotReadyError::TableDeferred(cause.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Returns why the config file's table `name` is not created yet, if it is waiting for a module.
    pub fn blocked_table_reason(&self, name: &str) -> Option<String> {
        lock(&self.blocked_config_tables).get(name).cloned()
    }

    /// Uploads the config file's missing modules, and applies the table settings that were edited
    /// since this node last read the file. Most of the work continues in the background.
    pub async fn apply_config_tables(
        &self,
        config: impl Into<ConfigTables>,
    ) -> Result<(), AdminError> {
        let mut config = config.into();
        let mut generation = self.config_generation.lock().await;
        let applied_definitions = self.load_applied_config()?;
        let is_edited = applied_definitions.as_ref() != Some(&config.tables);
        if is_edited {
            self.check_config(&config)?;
        }
        *generation += 1;
        let tables_needing_all_replicas =
            config.tables.iter().filter(|(_, table)| is_edited && table.reads_need_all_replicas());
        for (table, definition) in tables_needing_all_replicas {
            tracing::warn!(
                %table, n = definition.n,
                "reads of this table need all replicas, so some fail with 503 while a node restarts; n = 3 avoids this"
            );
        }
        let is_first_read = applied_definitions.is_none();
        let applied_definitions = match applied_definitions {
            Some(applied_definitions) => applied_definitions,
            None => self.propose_config_tables(&config).await?,
        };
        let uploads: Vec<PendingUpload> = config.modules.drain(..).map(Into::into).collect();
        let catalog = self.catalog();
        let missing_tables = || {
            config.tables.iter().filter(|(name, _)| {
                !applied_definitions.contains_key(*name) && catalog.table(name).is_none()
            })
        };
        *lock(&self.pending_config_table) = None;
        *lock(&self.blocked_config_tables) = missing_tables()
            .filter_map(|(name, definition)| {
                Some((name.clone(), blocking_reason(&catalog, name, definition)?))
            })
            .collect();
        // Delay readiness until the modules and tables exist, so that the first clients find them.
        let is_creating_tables =
            is_first_read && (!uploads.is_empty() || missing_tables().next().is_some());
        self.is_creating_config_tables.store(is_creating_tables, Ordering::Relaxed);
        if applied_definitions != config.tables || !uploads.is_empty() {
            let pending = PendingConfig {
                config,
                uploads,
                applied_definitions,
                is_first_read,
                generation: *generation,
                logged_blocks: BTreeMap::new(),
                has_logged_deferral: false,
            };
            self.runtime.spawn(pending.run(self.weak_self.clone()));
        }
        Ok(())
    }

    /// Returns the table settings that every node's release supports, and the reason for deferring
    /// the other settings. An unsupported strict table is deferred entirely, because omitting
    /// settings would permanently create it as an eventually consistent table. So is a new table with
    /// unsupported validation rules.
    fn supported_by_all_nodes(
        &self,
        config: &ConfigTables,
    ) -> (ConfigTables, Option<CatalogChangeError>) {
        let (mut supported_config, mut deferral_reason) = (config.clone(), None);
        supported_config.tables.retain(|name, definition| {
            let is_strict = definition.is_strict();
            let needs_validation =
                has_validation(definition) && self.catalog().table(name).is_none();
            // Remove the settings of one release at a time, so that supported settings stay.
            for format_version in (FIRST_VERSION..NEWEST).rev() {
                let change = set_table_change(name, definition);
                let Err(error) = self.machine.lock().membership().check_members_support(&change)
                else {
                    break;
                };
                deferral_reason.get_or_insert(error);
                *definition = table_spec::without_newer_settings(definition, format_version);
            }
            definition.is_strict() == is_strict && (!needs_validation || has_validation(definition))
        });
        (supported_config, deferral_reason)
    }

    /// Loads the definitions last applied from the config file, or `None` if the node has never
    /// read it.
    fn load_applied_config(&self) -> Result<Option<TableDefinitions>, AdminError> {
        let Some(bytes) = self.services.store.read_metadata(CONFIG_RECORD)? else {
            return Ok(None);
        };
        let applied_definitions = record::read_config_tables(&bytes).map_err(|error| {
            StoreError::Corrupt(format!("the record of the config file's tables: {error}"))
        })?;
        Ok(Some(applied_definitions))
    }

    async fn save_applied_config(&self, tables: &TableDefinitions) -> Result<(), AdminError> {
        let bytes = record::write_config_tables(tables);
        let request = StoreRequest::PutMeta { name: CONFIG_RECORD, bytes: bytes.into() };
        self.call_store(request).await?;
        Ok(())
    }

    /// Rejects a config file with an invalid table, unless an upload could make the table valid.
    fn check_config(&self, config: &ConfigTables) -> Result<(), AdminError> {
        let catalog = self.catalog();
        for (name, definition) in &config.tables {
            let has_custom_reconciler =
                definition.reconciler.as_deref().is_some_and(|name| !is_built_in(name));
            if has_custom_reconciler
                || definition.reconciler_digest.is_some()
                || definition.validator.is_some()
            {
                continue;
            }
            let change = set_table_change(name, definition);
            catalog.validate_change(&change).map_err(|error| match error {
                CatalogChangeError::InvalidTable(text) => {
                    AdminError::InvalidTable(format!("[tables.{name}]: {text}"))
                }
                other => other.into(),
            })?;
        }
        Ok(())
    }

    /// On the first read of the config file, creates the tables that the cluster does not have, and
    /// returns the proposed definitions. Strict tables and settings added after release 0.1 are
    /// applied later, because the node may be joining a 0.1 cluster. So are tables that have
    /// validation rules or need an upload.
    async fn propose_config_tables(
        &self,
        config: &ConfigTables,
    ) -> Result<TableDefinitions, AdminError> {
        let _admin_guard = self.admin_lock.lock().await;
        let (tables, catalog) = (config.tables.iter(), self.catalog());
        let tables: TableDefinitions = tables
            .filter(|(_, definition)| !definition.is_strict() && !has_validation(definition))
            .filter(|(name, definition)| blocking_reason(&catalog, name, definition).is_none())
            .map(|(name, definition)| {
                (name.clone(), table_spec::without_newer_settings(definition, FIRST_VERSION))
            })
            .collect();
        let applied_definitions = tables.clone();
        self.update_local_catalog(move |catalog| {
            for (name, definition) in tables {
                catalog.propose_table(&name, definition);
            }
        })
        .await?;
        self.save_applied_config(&applied_definitions).await?;
        Ok(applied_definitions)
    }

    /// Applies the config file's table edits and returns the definitions now in effect. If the node
    /// is reading its config file for the first time, existing cluster settings take precedence.
    /// Sets `deferral_reason` if an edit must be retried, and adds blocked edits to `blocks`.
    async fn apply_edits(
        &self,
        config: &ConfigTables,
        applied_definitions: TableDefinitions,
        is_first_read: bool,
        deferral_reason: &mut Option<String>,
        blocks: &mut BTreeMap<String, String>,
    ) -> Result<TableDefinitions, AdminError> {
        // Block concurrent table changes through this node's API.
        let _edit_guard = self.table_edit_lock.clone().lock_owned().await;
        let _admin_guard = self.admin_lock.lock().await;
        let mut updated_definitions = config.tables.clone();
        let mut updates = Vec::new();
        let deadline_ms = self.now_ms() + NAME_RESERVATION_TIMEOUT_MS;
        for name in config.tables.keys() {
            let mut result = self
                .plan_table_edit(config, name, applied_definitions.get(name), is_first_read)
                .await;
            if let Ok(TableEdit::Set(definition)) = &result {
                result = match self.reserve_name_if_new(name, definition, deadline_ms).await {
                    Ok(true) => result,
                    // Another node created the table first, so plan the edit again against the
                    // existing table's definition.
                    Ok(false) => {
                        self.plan_table_edit(
                            config,
                            name,
                            applied_definitions.get(name),
                            is_first_read,
                        )
                        .await
                    }
                    Err(error) => Ok(TableEdit::Deferred(error)),
                };
            }
            match result {
                Ok(TableEdit::Unchanged) => continue,
                Ok(TableEdit::Set(definition)) => {
                    updates.push((name.clone(), *definition));
                    continue;
                }
                Ok(TableEdit::Blocked(reason)) => {
                    blocks.insert(name.clone(), reason);
                }
                Ok(TableEdit::Deferred(cause)) if self.catalog().table(name).is_some() => {
                    *deferral_reason =
                        Some(format!("the table {name} is not changed yet: {cause}"));
                }
                Ok(TableEdit::Deferred(cause)) => {
                    let cause = format!("the table {name} is not created yet: {cause}");
                    *lock(&self.pending_config_table) = Some((name.clone(), cause.clone()));
                    *deferral_reason = Some(cause);
                }
                Err(reason) => {
                    tracing::error!(
                        file = config.file,
                        table = name,
                        reason = reason.to_string(),
                        "an edit of the config file was not applied; undo it, or make the change \
                         with `kinfold table set`"
                    );
                }
            }
            // Record the old definition as the last applied one, so that the edit is retried.
            match applied_definitions.get(name) {
                Some(definition) => updated_definitions.insert(name.clone(), definition.clone()),
                None => updated_definitions.remove(name),
            };
        }
        if !updates.is_empty() {
            let catalog = self.catalog();
            for (name, definition) in &updates {
                let change = set_table_change(name, definition);
                let change = cluster_events::describe_catalog_change(&catalog, &change);
                tracing::info!(by = config.file, "the config file changes {change}");
                for warning in definition.json_schema.iter().flat_map(|schema| schema.warnings()) {
                    tracing::warn!(file = config.file, table = name, "{warning}");
                }
            }
            self.update_local_catalog(move |catalog| {
                for (name, definition) in updates {
                    catalog.set_table(&name, definition);
                }
            })
            .await?;
        }
        self.save_applied_config(&updated_definitions).await?;
        Ok(updated_definitions)
    }

    /// Reserves the table's name, unless the table is already in the catalog. Returns false if
    /// another node has just created the table.
    async fn reserve_name_if_new(
        &self,
        name: &str,
        definition: &TableDefinition,
        deadline_ms: u64,
    ) -> Result<bool, AdminError> {
        if self.catalog().table(name).is_some() {
            return Ok(true);
        }
        let reservation = self.reserve_name(name, definition, deadline_ms).await?;
        Ok(!matches!(reservation, ReservationOutcome::TableExists))
    }

    /// Computes a table's definition after the config file's edits, or the reason that they cannot
    /// be applied.
    async fn plan_table_edit(
        &self,
        config: &ConfigTables,
        name: &str,
        applied_definition: Option<&TableDefinition>,
        is_first_read: bool,
    ) -> Result<TableEdit, TableEditError> {
        let mut edits = config.edited_settings(name, applied_definition);
        let catalog = self.catalog();
        if is_first_read {
            // Discard the edits if the table has been dropped, and skip settings that the cluster
            // has already defined.
            let is_deleted = catalog.table(name).is_none();
            edits.retain(|setting, _| !is_deleted && !catalog.is_setting_defined(name, setting));
        }
        if edits.is_empty() && applied_definition.is_some() {
            return Ok(TableEdit::Unchanged);
        }
        if is_first_read && applied_definition.is_none() && catalog.is_deleted(name) {
            // Do not recreate a table that an operator dropped before this node joined.
            return Ok(TableEdit::Unchanged);
        }
        let Some(current_definition) = catalog.table(name) else {
            let definition = &config.tables[name];
            return Ok(match blocking_reason(&catalog, name, definition) {
                Some(reason) => TableEdit::Blocked(reason),
                None => TableEdit::Set(Box::new(definition.clone())),
            });
        };
        let definition = table_changes::apply(current_definition, edits)?;
        if definition == *current_definition {
            return Ok(TableEdit::Unchanged);
        }
        if definition.sort_keys != current_definition.sort_keys {
            return Err(TableEditError::SortKeysChanged);
        }
        if let Some(reason) = blocking_reason(&catalog, name, &definition) {
            return Ok(TableEdit::Blocked(reason));
        }
        let table = self.tables().get(name).map(|table| table.id);
        if cluster_events::makes_items_unreadable(&catalog, current_definition, &definition)
            && self.table_may_have_items(table).await
        {
            return Err(TableEditError::ItemsUnreadable { name: name.to_owned() });
        }
        let change = set_table_change(name, &definition);
        match self.preflight_catalog_change(&change, name).await {
            Err(
                AdminError::BreakingChange { summary, .. }
                | AdminError::InvalidItems { summary, .. },
            ) => {
                return Err(TableEditError::BreakingChange { name: name.to_owned(), summary });
            }
            Err(AdminError::ConfirmationRequired(_)) => {
                return Err(TableEditError::ItemsUnreadable { name: name.to_owned() });
            }
            // For example, this node is still fetching a module that was just uploaded.
            Err(error @ (AdminError::Busy(_) | AdminError::Rejected(Rejection::NotReady(_)))) => {
                return Ok(TableEdit::Deferred(error));
            }
            Err(error) if has_validation(&definition) => return Ok(TableEdit::Deferred(error)),
            // Apply any other edit even if its dry run could not be completed.
            Err(error) => {
                tracing::warn!(table = name, %error, "applying an edit without a dry run")
            }
            Ok(()) => {}
        }
        Ok(TableEdit::Set(Box::new(definition)))
    }

    async fn table_may_have_items(&self, table: Option<TableId>) -> bool {
        match table {
            Some(table) => self.may_hold_items(table).await,
            None => false,
        }
    }
}
