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
//! until this node is ready, because its catalog may be stale just after startup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::names::Named;
use super::{AdminError, Node, changes, lock};
use crate::format::record;
use crate::protocol::catalog::{CatalogChange, ChangeRefused, TableDefinition};
use crate::protocol::effect::{StoreError, StoreRequest};
use crate::protocol::id::TableId;
use crate::table_changes::{self, Settings};
use crate::table_spec;

/// Name of the metadata record that holds the table definitions last applied from the config file.
const CONFIG_RECORD: &str = "config-tables";
/// Interval between readiness checks before the config file's edits are applied.
const READY_POLL: Duration = Duration::from_millis(50);

/// Interval between retries of edits that are waiting for other nodes.
const WAIT_POLL: Duration = Duration::from_secs(5);
/// Timeout for reserving the names of new tables. The first strict table must wait until all nodes
/// have bootstrapped the Raft groups.
const NAME_TIMEOUT_MS: u64 = 10_000;

/// Table definitions by table name, in their persisted form.
type Definitions = record::ConfigTables;

/// The table definitions in a config file.
#[derive(Clone, Debug, Default)]
pub struct ConfigTables {
    /// The config file's name, for log messages.
    pub file: String,
    pub tables: Definitions,
    /// Per table, the settings that the file specifies explicitly. All others are defaults.
    pub named: BTreeMap<String, BTreeSet<String>>,
}

impl From<Definitions> for ConfigTables {
    fn from(tables: Definitions) -> Self {
        ConfigTables { tables, ..ConfigTables::default() }
    }
}

/// The planned effect of a config file edit on one table.
enum Edit {
    /// The catalog needs no update for this table.
    Nothing,
    Set(Box<TableDefinition>),
    /// The table is new, and its name could not be reserved yet.
    Wait(AdminError),
}

impl ConfigTables {
    /// Returns the table's settings that differ from the previously applied definition.
    fn edits(&self, name: &str, said: Option<&TableDefinition>) -> Settings {
        let now = &self.tables[name];
        match said {
            Some(said) => table_changes::edits(said, now),
            // The table is new in the file, so treat only its explicit settings as edits.
            None => {
                let mut settings = now.to_json();
                let named = self.named.get(name);
                settings.retain(|key, _| named.is_some_and(|named| named.contains(key)));
                settings
            }
        }
    }
}

/// Applies the config file's edits once the node is ready, and retries deferred ones. `applied`
/// holds the definitions that have already taken effect.
async fn keep_editing(
    node: Weak<Node>,
    config: ConfigTables,
    mut said: Definitions,
    is_first: bool,
) {
    let mut told = false;
    let mut again_ms = 0;
    loop {
        let Some(node) = node.upgrade() else { return };
        let mut pause = READY_POLL;
        let is_ready = node.machine.lock().readiness().is_ok();
        let is_early = node.has_silent_seeds();
        if is_ready && (!is_early || node.now_ms() >= again_ms) {
            let (now, waits) = node.known_to_all(&config);
            let mut waits = waits.map(|refused| refused.to_string());
            let edited = node.make_edits(&now, said.clone(), is_first, &mut waits);
            let edited = edited.await;
            // Keep polling quickly while seed nodes are unreachable, so that the tables are created
            // as soon as they respond.
            let waits_for_seeds = is_early && waits.is_some() && edited.is_ok();
            if !waits_for_seeds {
                node.makes_tables.store(false, Ordering::Relaxed);
            }
            match edited {
                Ok(now_said) => said = now_said,
                Err(error) => {
                    tracing::error!(%error, file = config.file, "the tables of the config file were not applied");
                    return;
                }
            }
            let Some(why) = waits else { return };
            if !std::mem::replace(&mut told, true) {
                tracing::warn!(file = config.file, "a setting of the config file waits: {why}");
            }
            again_ms = node.now_ms() + WAIT_POLL.as_millis() as u64;
            if !waits_for_seeds {
                pause = WAIT_POLL;
            }
        }
        drop(node);
        tokio::time::sleep(pause).await;
    }
}

impl Node {
    /// Returns whether any seed node has not responded yet, which can delay the creation of strict
    /// tables.
    fn has_silent_seeds(&self) -> bool {
        !self.machine.lock().membership().silent_seeds().is_empty()
    }

    /// Returns whether readiness must wait for the config file's tables. False if they are blocked
    /// on seed nodes, which may be started only after this node is ready.
    pub(super) fn is_making_tables(&self) -> bool {
        let waits = || {
            let has_tried = lock(&self.unmade_table).is_some();
            has_tried && self.has_silent_seeds()
        };
        self.makes_tables.load(Ordering::Relaxed) && !waits()
    }

    /// Succeeds if an unknown table can safely be reported as nonexistent. Otherwise returns the
    /// reason that the catalog may be incomplete.
    pub fn knows_all_tables(&self) -> Result<(), String> {
        self.readiness()?;
        let catalog = self.catalog();
        let is_missing = |name| catalog.table(name).is_none() && !catalog.is_deleted(name);
        match &*lock(&self.unmade_table) {
            Some((name, why)) if is_missing(name) => Err(why.clone()),
            _ => Ok(()),
        }
    }

    /// Applies the table settings that were edited in the config file since this node last read it.
    pub async fn apply_config_tables(
        &self,
        config: impl Into<ConfigTables>,
    ) -> Result<(), AdminError> {
        let config = config.into();
        let said = self.said_before()?;
        if said.as_ref() == Some(&config.tables) {
            return Ok(());
        }
        self.check_config(&config)?;
        let all_needed = config.tables.iter().filter(|(_, table)| table.reads_need_all());
        for (table, definition) in all_needed {
            tracing::warn!(
                %table, n = definition.n,
                "reads of this table need all copies of an item: while a node restarts, those of \
                 which it has one are answered 503; with n = 3 they are not"
            );
        }
        let is_first = said.is_none();
        let said = match said {
            Some(said) => said,
            None => self.propose(&config).await?,
        };
        if said == config.tables {
            return Ok(());
        }
        let catalog = self.catalog();
        let is_missing = |(name, definition): (&String, &TableDefinition)| {
            definition.is_strict() && catalog.table(name).is_none()
        };
        // Delay readiness until the strict tables exist, so that the first clients find them.
        let makes_tables = is_first && config.tables.iter().any(is_missing);
        self.makes_tables.store(makes_tables, Ordering::Relaxed);
        let node = Arc::downgrade(&self.arc());
        self.runtime.spawn(keep_editing(node, config, said, is_first));
        Ok(())
    }

    /// Returns the part of the config that all nodes' releases support, and the reason for
    /// deferring the rest. A strict table is deferred entirely, because it would otherwise be
    /// created permanently as another kind of table.
    fn known_to_all(&self, config: &ConfigTables) -> (ConfigTables, Option<ChangeRefused>) {
        let (mut now, mut waits) = (config.clone(), None);
        now.tables.retain(|name, definition| {
            let change = CatalogChange::SetTable {
                name: name.as_str().into(),
                definition: definition.clone(),
                seen: None,
            };
            if let Err(refused) = self.machine.lock().membership().all_know(&change) {
                waits = Some(refused);
                if definition.is_strict() {
                    return false;
                }
                *definition = table_spec::as_first_known(definition);
            }
            true
        });
        (now, waits)
    }

    /// Loads the definitions last applied from the config file, or `None` if the node has never
    /// read it.
    fn said_before(&self) -> Result<Option<Definitions>, AdminError> {
        let Some(bytes) = self.ports.store.meta(CONFIG_RECORD)? else {
            return Ok(None);
        };
        let said = record::read_config_tables(&bytes).map_err(|error| {
            StoreError::Corrupt(format!("the record of the config file's tables: {error}"))
        })?;
        Ok(Some(said))
    }

    async fn note_said(&self, tables: &Definitions) -> Result<(), AdminError> {
        let bytes = record::write_config_tables(tables);
        let request = StoreRequest::PutMeta { name: CONFIG_RECORD, bytes: bytes.into() };
        self.ask_store(request).await?;
        Ok(())
    }

    /// Rejects a config file that refers to a nonexistent module.
    fn check_config(&self, config: &ConfigTables) -> Result<(), AdminError> {
        let catalog = self.catalog();
        for (name, definition) in &config.tables {
            let change = CatalogChange::SetTable {
                name: name.as_str().into(),
                definition: definition.clone(),
                seen: None,
            };
            catalog.needs(&change).map_err(|refused| match refused {
                ChangeRefused::InvalidTable(text) => {
                    AdminError::InvalidTable(format!("[tables.{name}]: {text}"))
                }
                other => other.into(),
            })?;
        }
        Ok(())
    }

    /// On the first read of the config file, creates the tables that the cluster does not have, and
    /// returns the proposed definitions. Strict tables and newer settings follow as edits, because
    /// the node may be joining a 0.1 cluster.
    async fn propose(&self, config: &ConfigTables) -> Result<Definitions, AdminError> {
        let _turn = self.changing.lock().await;
        let tables = config.tables.iter();
        let tables: Definitions = tables
            .filter(|(_, definition)| !definition.is_strict())
            .map(|(name, definition)| (name.clone(), table_spec::as_first_known(definition)))
            .collect();
        let said = tables.clone();
        self.change(move |catalog| {
            for (name, definition) in tables {
                catalog.propose_table(&name, definition);
            }
        })
        .await?;
        self.note_said(&said).await?;
        Ok(said)
    }

    /// Applies the config file's edits and returns the definitions now in effect. On the first
    /// read, existing cluster settings take precedence. Sets `deferral_reason` if an edit must be
    /// retried.
    async fn make_edits(
        &self,
        config: &ConfigTables,
        said: Definitions,
        is_first: bool,
        waits: &mut Option<String>,
    ) -> Result<Definitions, AdminError> {
        // Block concurrent table changes through this node's API.
        let _editing = self.editing.clone().lock_owned().await;
        let _turn = self.changing.lock().await;
        let mut now_said = config.tables.clone();
        let mut set = Vec::new();
        let until_ms = self.now_ms() + NAME_TIMEOUT_MS;
        for name in config.tables.keys() {
            let mut edited = self.edit(config, name, said.get(name), is_first).await;
            if let Ok(Edit::Set(definition)) = &edited {
                edited = match self.may_make(name, definition, until_ms).await {
                    Ok(true) => edited,
                    // Another node created the table first, so plan the edit again against its
                    // definition.
                    Ok(false) => self.edit(config, name, said.get(name), is_first).await,
                    Err(error) => Ok(Edit::Wait(error)),
                };
            }
            match edited {
                Ok(Edit::Nothing) => {}
                Ok(Edit::Set(definition)) => set.push((name.clone(), *definition)),
                Ok(Edit::Wait(why)) => {
                    let why = format!("the table {name} is not made yet: {why}");
                    *lock(&self.unmade_table) = Some((name.clone(), why.clone()));
                    *waits = Some(why);
                    now_said.remove(name);
                }
                Err(reason) => {
                    tracing::error!(
                        file = config.file,
                        table = name,
                        reason,
                        "an edit of the config file was not applied; undo it, or make the change \
                         with `kinfold table set`"
                    );
                    // Keep the old definition as applied, so that the edit is retried at the next
                    // startup.
                    match said.get(name) {
                        Some(said) => now_said.insert(name.clone(), said.clone()),
                        None => now_said.remove(name),
                    };
                }
            }
        }
        if !set.is_empty() {
            let catalog = self.catalog();
            for (name, definition) in &set {
                let change = CatalogChange::SetTable {
                    name: name.as_str().into(),
                    definition: definition.clone(),
                    seen: None,
                };
                let change = changes::tell_request(&catalog, &change);
                tracing::info!(by = config.file, "the config file changes {change}");
            }
            self.change(move |catalog| {
                for (name, definition) in set {
                    catalog.set_table(&name, definition);
                }
            })
            .await?;
        }
        self.note_said(&now_said).await?;
        Ok(now_said)
    }

    /// Reserves the table's name unless the table exists. Returns false if another node has just
    /// created it.
    async fn may_make(
        &self,
        name: &str,
        definition: &TableDefinition,
        until_ms: u64,
    ) -> Result<bool, AdminError> {
        if self.catalog().table(name).is_some() {
            return Ok(true);
        }
        let named = self.take_name(name, definition, until_ms).await?;
        Ok(!matches!(named, Named::Theirs))
    }

    /// Computes a table's definition after the config file's edits, or the reason that they cannot
    /// be applied.
    async fn edit(
        &self,
        config: &ConfigTables,
        name: &str,
        said: Option<&TableDefinition>,
        is_first: bool,
    ) -> Result<Edit, String> {
        let mut edits = config.edits(name, said);
        let catalog = self.catalog();
        if is_first {
            // A proposed table that is missing from the catalog has been dropped, so ignore its
            // settings.
            let is_gone = catalog.table(name).is_none();
            edits.retain(|setting, _| !is_gone && !catalog.is_decided(name, setting));
        }
        if edits.is_empty() && said.is_some() {
            return Ok(Edit::Nothing);
        }
        if is_first && said.is_none() && catalog.is_deleted(name) {
            // Do not recreate a table that an operator dropped before this node joined.
            return Ok(Edit::Nothing);
        }
        let Some(present) = catalog.table(name) else {
            return Ok(Edit::Set(Box::new(config.tables[name].clone())));
        };
        let definition = table_changes::apply(present, edits).map_err(|error| error.to_string())?;
        if definition == *present {
            return Ok(Edit::Nothing);
        }
        if definition.sort_keys != present.sort_keys {
            return Err("sort_keys is fixed when a table is made".to_owned());
        }
        let table = self.tables().get(name).map(|table| table.id);
        if changes::makes_unreadable(&catalog, present, &definition) && self.holds(table).await {
            return Err(format!(
                "the items of the table could not be read any more; `kinfold table set {name} \
                 --reconciler … --confirm {name}` does it all the same"
            ));
        }
        let change = CatalogChange::SetTable {
            name: name.into(),
            definition: definition.clone(),
            seen: None,
        };
        match self.try_change(&change, name).await {
            Err(AdminError::WouldHarm { found, .. }) => {
                return Err(format!(
                    "{found}; `kinfold table set {name} … --confirm {name}` does it all the same"
                ));
            }
            // Apply a config file edit even if its dry run could not be completed.
            Err(error) => tracing::warn!(table = name, %error, "an edit is made untried"),
            Ok(()) => {}
        }
        Ok(Edit::Set(Box::new(definition)))
    }

    async fn holds(&self, table: Option<TableId>) -> bool {
        match table {
            Some(table) => self.may_hold_items(table).await,
            None => false,
        }
    }
}
