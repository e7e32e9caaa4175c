//! Applies what a node's config file says about tables.
//!
//! The cluster's tables can also be changed while it runs, and the last change counts. A config
//! file says something new only where it was edited: this node keeps what the file said before, and
//! compares setting by setting.
//!
//! Promises: a file that was not edited changes nothing; an edited setting changes that setting and
//! no other; a node that reads its file for the first time only proposes tables, so that what the
//! cluster knows of them counts more. An edit that cannot be made, because it does not fit the
//! table as the cluster has it or would make stored items unreadable, is logged at each start until
//! it is settled, and has no other effect.
//!
//! A setting that a node's release is too old to know waits until that node is upgraded.
//!
//! Edits wait until this node is ready: a node that has just started may not have heard yet what
//! was changed while it was down.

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

/// The record of what the config file said last time.
const CONFIG_RECORD: &str = "config-tables";
/// How often to check whether this node is ready.
const READY_POLL: Duration = Duration::from_millis(50);

/// How often to try again what waits for other nodes.
const WAIT_POLL: Duration = Duration::from_secs(5);
/// How long the node waits for the names of new tables, in milliseconds: the first strict table begins
/// when all nodes have agreed to it.
const NAME_TIMEOUT_MS: u64 = 10_000;

/// Definitions by the tables' names, as they are recorded.
type Definitions = record::ConfigTables;

/// The tables of a config file.
#[derive(Clone, Debug, Default)]
pub struct ConfigTables {
    /// The file's name in the log.
    pub file: String,
    pub tables: Definitions,
    /// The settings that stand in the file, by table: all others are defaults.
    pub named: BTreeMap<String, BTreeSet<String>>,
}

impl From<Definitions> for ConfigTables {
    fn from(tables: Definitions) -> Self {
        ConfigTables { tables, ..ConfigTables::default() }
    }
}

/// The result of an edit.
enum Edit {
    /// The cluster has this setting already.
    Nothing,
    Set(Box<TableDefinition>),
    /// The table is new, and nobody can say yet whether the name is free.
    Wait(AdminError),
}

impl ConfigTables {
    /// The settings of a table that were edited since the file had these.
    fn edits(&self, name: &str, said: Option<&TableDefinition>) -> Settings {
        let now = &self.tables[name];
        match said {
            Some(said) => table_changes::edits(said, now),
            // The table is new in the file: only the settings that the file names count.
            None => {
                let mut settings = now.to_json();
                let named = self.named.get(name);
                settings.retain(|key, _| named.is_some_and(|named| named.contains(key)));
                settings
            }
        }
    }
}

/// Makes the edits of a config file once the node is ready, and those that wait for other nodes after
/// that. `said` is what the file has said with effect.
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
            // Tables that wait for seeds are made as soon as those are there.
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
    /// Whether seeds have not answered for which strict tables may have to wait.
    fn has_silent_seeds(&self) -> bool {
        !self.machine.lock().membership().silent_seeds().is_empty()
    }

    /// Whether the tables of the config file are about to be made, so that clients should wait. They
    /// do not wait for seeds, which may be started only when this node is ready.
    pub(super) fn is_making_tables(&self) -> bool {
        let waits = || {
            let has_tried = lock(&self.unmade_table).is_some();
            has_tried && self.has_silent_seeds()
        };
        self.makes_tables.load(Ordering::Relaxed) && !waits()
    }

    /// Whether a table that this node does not know is none, or why that cannot be said yet.
    pub fn knows_all_tables(&self) -> Result<(), String> {
        self.readiness()?;
        let catalog = self.catalog();
        let is_missing = |name| catalog.table(name).is_none() && !catalog.is_deleted(name);
        match &*lock(&self.unmade_table) {
            Some((name, why)) if is_missing(name) => Err(why.clone()),
            _ => Ok(()),
        }
    }

    /// Applies what the config file says about tables, where it was edited since this node last
    /// read it.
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
        // Clients that come as soon as the node is ready must find them.
        let makes_tables = is_first && config.tables.iter().any(is_missing);
        self.makes_tables.store(makes_tables, Ordering::Relaxed);
        let node = Arc::downgrade(&self.arc());
        self.runtime.spawn(keep_editing(node, config, said, is_first));
        Ok(())
    }

    /// The part of the file whose settings every node knows, and why the rest has to wait. A strict
    /// table waits as a whole: without that setting it would be another table for good.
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

    /// What the file said when this node last read it; none if it never did.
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

    /// Refuses a file that names a module which does not exist.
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

    /// Makes the tables that the cluster does not know, when the node reads the file for the first
    /// time. Returns what was proposed: the node may be about to join a cluster of 0.1, so that
    /// later settings and strict tables follow as edits.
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

    /// Makes the file's edits. Returns what the file has said with effect. The first time it only
    /// says what has not been decided yet. `waits` gets the reason if something has to wait.
    async fn make_edits(
        &self,
        config: &ConfigTables,
        said: Definitions,
        is_first: bool,
        waits: &mut Option<String>,
    ) -> Result<Definitions, AdminError> {
        // No operator can change a table through this node meanwhile.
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
                    // Another node has made it.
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
                    // The edit is tried again at the next start.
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

    /// Whether an edit may be made: the name of a new table must be its own.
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

    /// The table's definition after the file's edits, or why they cannot be made.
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
            // A table that is missing was deleted.
            let is_gone = catalog.table(name).is_none();
            edits.retain(|setting, _| !is_gone && !catalog.is_decided(name, setting));
        }
        if edits.is_empty() && said.is_some() {
            return Ok(Edit::Nothing);
        }
        if is_first && said.is_none() && catalog.is_deleted(name) {
            // An operator deleted it before this node came.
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
            // An edit of the file is made even when it cannot be tried first.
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
