//! The catalog: the tables, reconcilers and access keys, replicated to every node.
//!
//! The catalog is a set of versioned entries, and gossip transfers the entries that differ.
//!
//! Guarantees:
//!
//! - Merging is commutative and idempotent, so nodes that have received the same changes have the
//!   same catalog.
//! - A deletion wins over every change to the generation that it deleted. Recreating a name starts
//!   a new generation with a new table id.
//! - Concurrent changes to different settings of a table both survive; see [`CatalogEntry`].
//!
//! Operators' changes [take turns](Catalog::check_base), so merging has to decide only between an
//! acknowledged change and one that timed out, or during a rolling upgrade. The later change wins. A
//! table whose reconciler is gone returns its siblings with an explanation, and rejects values.
//!
//! The catalog also records which releases may be members: [`Catalog::min_format_version`].
//! [`settings`] defines the table settings, [`CatalogChange`] the changes that operators can
//! request, and [`ReconcilerHistory`] the log of module deployments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::id::TableId;
use kinfold_causality::lifecycle::{ConflictRule, IncarnationsOf, Lifecycle, LifecycleRules};
use kinfold_causality::lineage::LINEAGE_FORMAT_VERSION;
use kinfold_causality::replica::SiblingLimits;
use kinfold_causality::siblings::SiblingSet;
use serde::{Deserialize, Serialize};

use crate::format;

mod api;
mod change;
pub mod consistency;
mod digest;
mod entry;
mod entry_digests;
pub(crate) mod file_edits;
mod formats;
mod history;
mod history_holds;
mod indexes;
mod json_schema;
mod keys;
mod module_options;
mod modules;
mod replica_counts;
mod setting_serde;
pub mod settings;
mod settings_log;
pub mod table_changes;
mod table_entry;
pub mod table_spec;
#[cfg(test)]
mod tests;
mod upgrades;
mod validation;

pub use api::{MAX_STREAM_SHARDS, STREAM_RETENTION_MS, TableApi};
pub use change::{CatalogChange, CatalogChangeError, ChangeOrigin, ChangeOutcome};
pub use consistency::Consistency;
pub use digest::{Digest, DigestError};
pub use entry::{CatalogEntry, Setting, Settings};
pub use entry_digests::EntryDigest;
pub use file_edits::FileEdit;
pub use history::{DeployAction, HistoryEntry, MAX_HISTORY_ENTRIES, ReconcilerHistory};
pub use history_holds::{HELD_RETENTION_MS, HOLD_TTL_MS, HoldAction, HolderId};
pub use indexes::{
    CreationVersions, IndexDefinition, IndexError, Indexes, IndexesError, MAX_INDEXES,
};
pub use json_schema::{JsonSchema, MAX_JSON_SCHEMA_BYTES};
pub(crate) use keys::AccessKeys;
pub use keys::{MAX_KEYS, MAX_REVOKED_KEYS};
pub use module_options::{MAX_OPTIONS_BYTES, ModuleOptions, options_as_text};
pub use modules::{LawCheckResult, ModuleInfo, ModuleInterfaces, ModuleKind, ReconcilerDefinition};
pub(crate) use replica_counts::VersionedCounts;
pub use replica_counts::{MAX_REPLICATION_FACTOR, ReplicaCounts};
pub use settings::{DEFAULT_MAX_ACTORS, Introduced, TableDefinition};
pub use settings_log::SettingsLog;
pub(crate) use table_entry::TableEntry;
use table_entry::first_generation;

/// Maximum number of tables. The catalog may be sent in one message, and each table takes a few
/// hundred bytes.
pub const MAX_TABLES: usize = 1024;
/// Name of the built-in last-write-wins reconciler, whose result is always one of its inputs.
const LAST_WRITE_WINS: &str = "lww";
/// Maximum number of reconcilers, which bounds the size of catalog messages.
pub const MAX_RECONCILERS: usize = 1024;
/// Number of module versions kept per reconciler for rollback. At the limit, an upload evicts the
/// oldest version; current, pinned and built-in versions are exempt.
pub const MAX_MODULE_VERSIONS: usize = 64;
/// Number of other merge module versions to try when the current module rejects an item's siblings.
/// Operators usually roll back one or two versions, and each attempt costs another merge.
pub const MAX_FALLBACK_MODULES: usize = 3;
/// Maximum length of a table or reconciler name, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// Maximum number of dropped table ids that the catalog reports per table name. Older ids are not
/// needed, because nodes delete a dropped table's rows promptly.
const MAX_DROPPED_GENERATIONS: u64 = 64;

/// A read or write quorum: a fixed count, a majority of N, or all N replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QuorumSize {
    Count(u32),
    Quorum,
    All,
}

impl QuorumSize {
    /// Returns the quorum for a table with `n` replicas, or `None` if a fixed count is 0 or exceeds
    /// `n`.
    pub fn resolve(self, n: u32) -> Option<u32> {
        match self {
            QuorumSize::Count(count) => (1..=n).contains(&count).then_some(count),
            QuorumSize::Quorum => Some(n / 2 + 1),
            QuorumSize::All => Some(n),
        }
    }
}

/// A versioned register: a value with the metadata that resolves concurrent updates.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Register<T> {
    /// Creation counter: starts at 1 and increases each time a deleted entry is recreated under the
    /// same name.
    pub generation: u64,
    /// Counts changes since the entry was last created. 0 marks an initial value from a config
    /// file, which loses to any change by an operator.
    pub version: u64,
    /// The value, or `None` if it was deleted.
    pub value: Option<T>,
}

impl<T: Serialize> Register<T> {
    /// Returns the rank that resolves conflicts between copies of a register. Compares, in order:
    /// the generation (creation count of the name), deletion (which wins), the change counter, and
    /// the value's digest as a tie-breaker.
    fn precedence(&self) -> (u64, bool, u64, [u8; 32]) {
        // Hash the value in the oldest format that can encode it, so that all releases break ties
        // the same way.
        let (_, bytes) = format::encode_oldest(&self.value, format::FIRST_VERSION);
        (self.generation, self.value.is_none(), self.version, Digest::of(&bytes).0)
    }
}

/// The cluster's tables, reconcilers and access keys. The `format` module defines the encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// The minimum format version required of members; see [`Catalog::min_format_version`].
    pub(crate) min_format_version: u32,
    pub(crate) tables: BTreeMap<Arc<str>, TableEntry>,
    pub(crate) reconcilers: BTreeMap<Arc<str>, Register<ReconcilerDefinition>>,
    /// The upload and rollback history of each reconciler.
    pub(crate) histories: BTreeMap<Arc<str>, ReconcilerHistory>,
    /// The access keys.
    pub(crate) keys: AccessKeys,
}

impl Default for Catalog {
    fn default() -> Self {
        Catalog {
            min_format_version: format::FIRST_VERSION,
            tables: BTreeMap::new(),
            reconcilers: BTreeMap::new(),
            histories: BTreeMap::new(),
            keys: AccessKeys::default(),
        }
    }
}

/// A table as requests use it: its definition, with the reconciler resolved to a module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub id: TableId,
    pub name: Arc<str>,
    pub definition: TableDefinition,
    /// The numbers of primaries in use, which differ from `definition.n` while that is changing.
    pub replicas: ReplicaCounts,
    /// The module that merges the table's siblings, if any.
    pub module: Option<ModuleInfo>,
    /// The current version of the table's validator. `None` if the table has no validator, or if a
    /// concurrent change deleted the module or removed its `validate` interface.
    pub validator: Option<ModuleInfo>,
    /// Up to [`MAX_FALLBACK_MODULES`] other versions of the merge module, most recently deployed
    /// first. Tried when the current version rejects an item's siblings.
    pub fallback_modules: Arc<[Digest]>,
    /// The fallback versions that may apply operations. A strict table without a pinned digest has
    /// no rolled-back versions here, and none at all if its module exports `migrate`.
    pub operation_fallbacks: Arc<[Digest]>,
    /// Whether the table refers to a reconciler that was deleted.
    pub reconciler_deleted: bool,
    /// The oldest format of the table's linked sites, or `None` if no site is behind.
    pub linked_format: Option<u32>,
    /// The format version that all members of the cluster have.
    pub cluster_format: u32,
    /// The versions of the table definition at which each index was created and change history was
    /// enabled. `None` if the table never had indexes or history.
    pub creation_versions: Option<CreationVersions>,
    /// The version at which a backup began to [hold](HoldAction) the table's history, if one does.
    pub history_hold: Option<u64>,
    /// When the table was last promoted from a standby, in microseconds since the Unix epoch.
    pub promoted_us: Option<u64>,
}

impl Table {
    /// Creates a table that is not in a catalog, and has no modules.
    pub fn detached(name: &str, definition: TableDefinition) -> Self {
        Table {
            id: TableId(0),
            name: name.into(),
            replicas: ReplicaCounts::stable(definition.n),
            definition,
            module: None,
            validator: None,
            fallback_modules: Arc::default(),
            operation_fallbacks: Arc::default(),
            reconciler_deleted: false,
            linked_format: None,
            cluster_format: format::FIRST_VERSION,
            creation_versions: None,
            history_hold: None,
            promoted_us: None,
        }
    }

    /// Returns the sibling limits for writes. If the module violates the merge laws (such as
    /// commutativity), stored siblings are replaced by their merge only if the table sets `fold_above`.
    pub fn limits(&self) -> SiblingLimits {
        let merge_threshold = self.module.as_ref().and_then(|module| {
            let default_threshold = match module.law_check {
                LawCheckResult::Unlawful { .. } => None,
                _ => Some(if module.merges_eagerly() { 1 } else { 16 }),
            };
            let fold_above = self.definition.fold_above.or(default_threshold)?;
            // Cap the merge threshold, so that a write that can be merged is never rejected for too
            // many siblings.
            Some(fold_above.min(self.definition.max_siblings) as usize)
        });
        SiblingLimits {
            merge_threshold,
            max_siblings: self.definition.max_siblings as usize,
            context: ContextLimits::new(self.definition.max_actors as usize),
        }
    }

    /// Returns whether the table uses the built-in last-write-wins reconciler.
    pub fn last_write_wins(&self) -> bool {
        self.has_built_in(&[LAST_WRITE_WINS])
    }

    /// Returns the newest format version that every node and linked site with the table's items has.
    pub fn item_format_version(&self) -> u32 {
        let linked_format = self.linked_format.unwrap_or(format::NEWEST);
        self.cluster_format.min(linked_format).max(format::OLDEST_PEER)
    }

    /// Returns the settings that the life cycle of the table's items depends on.
    pub fn lifecycle_rules(&self) -> LifecycleRules {
        let options = self.definition.reconciler_options.as_ref();
        let conflict_rule = if self.last_write_wins() {
            ConflictRule::LastWriteWins
        } else if self.has_documents() && options.is_some_and(ModuleOptions::deletes_win) {
            ConflictRule::DeleteWins
        } else {
            ConflictRule::EditWins
        };
        // The catalog entry of `yjs` is from a release without the interface `document`.
        let incarnations = (self.has_documents().then_some(IncarnationsOf::JsonDocuments))
            .or_else(|| self.has_built_in(&["yjs"]).then_some(IncarnationsOf::YjsDocuments));
        let is_upgraded = self.item_format_version() >= LINEAGE_FORMAT_VERSION;
        LifecycleRules { conflict_rule, incarnations, is_upgraded }
    }

    /// Returns the life cycle of one of the table's items, at the cluster time `now_us`.
    pub fn lifecycle<'a>(&self, set: &'a SiblingSet, now_us: u64) -> Lifecycle<'a> {
        Lifecycle::new(self.lifecycle_rules(), set, now_us)
    }

    /// Returns whether the table's module is one of these built-in ones.
    pub fn has_built_in(&self, names: &[&str]) -> bool {
        self.module.as_ref().is_some_and(|module| module.built_in)
            && self.definition.reconciler.as_deref().is_some_and(|name| names.contains(&name))
    }

    /// Returns whether the table's module implements a data type, for which clients send operations
    /// instead of whole values.
    pub fn is_data_type(&self) -> bool {
        self.module.as_ref().is_some_and(|module| module.kind.takes_operations())
    }
}

fn merge_registers<T: Serialize + Clone + PartialEq>(
    local_registers: &mut BTreeMap<Arc<str>, Register<T>>,
    remote_registers: &BTreeMap<Arc<str>, Register<T>>,
) -> bool {
    let mut has_changed = false;
    for (name, register) in remote_registers {
        let remote_wins = local_registers
            .get(name)
            .is_none_or(|existing| existing.precedence() < register.precedence());
        if remote_wins {
            local_registers.insert(name.clone(), register.clone());
            has_changed = true;
        }
    }
    has_changed
}

/// Sets a register's value. Increments `generation` if the name is being created or recreated, and
/// `version` otherwise.
fn set_register<T>(registers: &mut BTreeMap<Arc<str>, Register<T>>, name: &str, value: T) {
    let (generation, version) = match registers.get(name) {
        None => (1, 1),
        Some(Register { generation, value: None, .. }) => (generation + 1, 1),
        Some(Register { generation, version, .. }) => (*generation, version + 1),
    };
    registers.insert(name.into(), Register { generation, version, value: Some(value) });
}

/// Marks a register as deleted. Returns false if it had no value.
fn delete_register<T>(registers: &mut BTreeMap<Arc<str>, Register<T>>, name: &str) -> bool {
    match registers.get_mut(name) {
        Some(register) if register.value.is_some() => {
            register.value = None;
            register.version += 1;
            true
        }
        _ => false,
    }
}

impl Catalog {
    /// Merges `other` into this catalog. Returns whether anything changed.
    pub fn merge(&mut self, other: &Catalog) -> bool {
        let mut tables_changed = false;
        for (name, remote_entry) in &other.tables {
            match self.tables.get_mut(name) {
                Some(local_entry) => tables_changed |= local_entry.merge(remote_entry),
                None => {
                    self.tables.insert(name.clone(), remote_entry.clone());
                    tables_changed = true;
                }
            }
        }
        let reconcilers_changed = merge_registers(&mut self.reconcilers, &other.reconcilers);
        let histories_changed = self.merge_histories(other);
        let keys_changed = self.keys.merge(&other.keys);
        let format_version_raised = self.require_format_version(other.min_format_version);
        tables_changed
            || reconcilers_changed
            || histories_changed
            || keys_changed
            || format_version_raised
    }

    /// Removes the proposed tables and reconcilers whose names `cluster` has used. A joining node's
    /// proposals would otherwise tie with the entries that are unchanged since bootstrap.
    pub(crate) fn withdraw_proposals(&mut self, cluster: &Catalog) {
        self.tables
            .retain(|name, table| table.entry().version > 0 || !cluster.tables.contains_key(name));
        self.reconcilers.retain(|name, register| {
            register.version > 0 || !cluster.reconcilers.contains_key(name)
        });
    }

    /// Returns the minimum format version that a member must support. This is the cluster's version:
    /// it rises when an upgrade completes, and never falls.
    pub fn min_format_version(&self) -> u32 {
        self.min_format_version
    }

    /// Raises the minimum format version to at least `format_version`. Returns whether it
    /// increased.
    pub fn require_format_version(&mut self, format_version: u32) -> bool {
        let previous_version = self.min_format_version;
        self.min_format_version = previous_version.max(format_version);
        self.min_format_version != previous_version
    }

    /// Returns a table's definition, or `None` if the table does not exist.
    pub fn table(&self, name: &str) -> Option<&TableDefinition> {
        self.tables.get(name)?.definition()
    }

    /// Returns a number that rises whenever the setting changes, or `None` if it was never set.
    pub fn setting_version(&self, table: &str, setting: &str) -> Option<u64> {
        Some(self.tables.get(table)?.entry().settings.as_ref()?.get(setting)?.version)
    }

    /// Returns whether any strict (linearizable) table exists.
    pub fn has_strict_tables(&self) -> bool {
        self.tables().any(|(_, definition)| definition.is_strict())
    }

    /// Returns whether a table that is being restored is the first table ever created under its
    /// name.
    pub fn is_first_generation(&self, table: &str) -> bool {
        self.tables.get(table).is_some_and(|table| {
            let definition = table.definition();
            definition
                .is_some_and(|definition| first_generation(definition) == table.entry().generation)
        })
    }

    /// Returns whether a table of this name was dropped and not recreated.
    pub fn is_deleted(&self, table: &str) -> bool {
        let entry = self.tables.get(table);
        entry.is_some_and(|entry| entry.definition().is_none())
    }

    /// Returns a table name's latest generation (a counter that rises each time the name is
    /// created), or 0 if no such table ever existed.
    pub fn generation(&self, table: &str) -> u64 {
        let entry = self.tables.get(table);
        entry.map_or(0, |table| table.entry().generation)
    }

    /// Returns the generation (creation counter of the name) that the table would get if it were
    /// created now.
    pub fn next_generation(&self, table: &str, definition: &TableDefinition) -> u64 {
        match self.generation(table) {
            0 => first_generation(definition),
            last_generation => last_generation + 1,
        }
    }

    /// Inserts a table with a caller-supplied `generation`, the counter that distinguishes
    /// recreated tables of the same name. Does nothing unless `generation` exceeds the stored
    /// generation. A `definition` of `None` records a dropped table.
    pub fn adopt_table(
        &mut self,
        name: &str,
        generation: u64,
        definition: Option<TableDefinition>,
    ) {
        if generation > self.generation(name) {
            let entry = TableEntry::new(generation, 1, definition);
            self.tables.insert(name.into(), entry);
        }
    }

    /// Returns the names of all tables, including dropped ones.
    pub fn table_names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.tables.keys()
    }

    /// Returns a reconciler's definition, or `None` if it does not exist.
    pub fn reconciler(&self, name: &str) -> Option<&ReconcilerDefinition> {
        self.reconcilers.get(name)?.value.as_ref()
    }

    /// Returns whether a reconciler of this name was deleted and not uploaded again.
    pub fn is_reconciler_deleted(&self, name: &str) -> bool {
        self.reconcilers.get(name).is_some_and(|register| register.value.is_none())
    }

    /// Returns the existing tables in name order.
    pub fn tables(&self) -> impl Iterator<Item = (&Arc<str>, &TableDefinition)> {
        self.tables.iter().filter_map(|(name, entry)| Some((name, entry.definition()?)))
    }

    /// Returns the existing reconcilers in name order.
    pub fn reconcilers(&self) -> impl Iterator<Item = (&Arc<str>, &ReconcilerDefinition)> {
        self.reconcilers.iter().filter_map(|(name, entry)| Some((name, entry.value.as_ref()?)))
    }

    /// Creates or updates a table. Only settings whose values change get a new version number.
    pub fn set_table(&mut self, name: &str, definition: TableDefinition) {
        self.change_table(name, None, definition);
    }

    /// Updates the settings in which `definition` differs from `base`, the definition that the
    /// caller had read. Concurrent changes to other settings are preserved.
    pub fn change_table(
        &mut self,
        name: &str,
        base: Option<&TableDefinition>,
        definition: TableDefinition,
    ) {
        match self.tables.get_mut(name) {
            Some(entry) => entry.set(base, &definition),
            None => {
                let entry = TableEntry::new(first_generation(&definition), 1, Some(definition));
                self.tables.insert(name.into(), entry);
            }
        }
    }

    /// Creates a table, unless the catalog already has an entry for that name. The new entry has
    /// version 0, so any explicit change to the table takes precedence.
    pub fn propose_table(&mut self, name: &str, definition: TableDefinition) {
        if !self.tables.contains_key(name) {
            let initial_entry = TableEntry::new(1, 0, Some(definition));
            self.tables.insert(name.into(), initial_entry);
        }
    }

    /// Drops a table. Returns false if it did not exist.
    pub fn delete_table(&mut self, name: &str) -> bool {
        self.tables.get_mut(name).is_some_and(TableEntry::delete)
    }

    /// Adds a module version to a reconciler and makes it current. Returns false if the version
    /// limit is reached and tables pin all other versions.
    pub fn set_reconciler(&mut self, name: &str, module: ModuleInfo) -> bool {
        self.add_module(name, module, None)
    }

    /// Adds a module version to a reconciler and makes it current, unless `keep_current` names the
    /// version to keep current. Returns false if the version limit is reached and no version can be
    /// evicted.
    pub(super) fn add_module(
        &mut self,
        name: &str,
        module: ModuleInfo,
        keep_current: Option<Digest>,
    ) -> bool {
        let mut modules = self.reconciler(name).map_or_else(Vec::new, |r| r.modules.clone());
        let added_digest = module.digest;
        let current = keep_current.unwrap_or(added_digest);
        let existing = modules.iter().position(|existing| existing.digest == added_digest);
        match existing.map(|index| modules.remove(index)) {
            // A built-in module stays marked as built in, even if a client uploads the same bytes.
            Some(existing) if existing.law_check == LawCheckResult::BuiltIn => {
                modules.push(existing)
            }
            _ => modules.push(module),
        }
        while modules.len() > MAX_MODULE_VERSIONS {
            let must_keep = |module: &ModuleInfo| {
                [current, added_digest].contains(&module.digest)
                    || module.law_check == LawCheckResult::BuiltIn
                    || self.is_pinned(name, module.digest)
            };
            match modules.iter().position(|module| !must_keep(module)) {
                Some(oldest_evictable_index) => modules.remove(oldest_evictable_index),
                None => return false,
            };
        }
        set_register(&mut self.reconcilers, name, ReconcilerDefinition { current, modules });
        true
    }

    /// Deletes a reconciler. Returns false if it did not exist.
    pub fn delete_reconciler(&mut self, name: &str) -> bool {
        delete_register(&mut self.reconcilers, name)
    }

    /// Returns whether any table pins this version of the reconciler.
    fn is_pinned(&self, name: &str, digest: Digest) -> bool {
        self.tables().any(|(_, table)| {
            table.reconciler.as_deref() == Some(name) && table.reconciler_digest == Some(digest)
        })
    }

    /// Returns the names of the tables that use a module as their reconciler or validator.
    pub fn tables_using(&self, reconciler: &str) -> impl Iterator<Item = &Arc<str>> {
        self.tables()
            .filter(move |(_, table)| table.module_names().any(|name| &**name == reconciler))
            .map(|(name, _)| name)
    }

    /// Registers a built-in reconciler with version 0, so that any upload under the same name wins.
    /// Does nothing if the name is in use; a deleted name is reused.
    pub fn propose_reconciler(&mut self, name: &str, module: ModuleInfo) {
        let definition = ReconcilerDefinition { current: module.digest, modules: vec![module] };
        let existing_register = self.reconcilers.get(name);
        if existing_register.is_some_and(|existing_register| existing_register.value.is_some()) {
            return;
        }
        let initial_register = Register {
            generation: existing_register.map_or(0, |deleted_register| deleted_register.generation)
                + 1,
            version: 0,
            value: Some(definition),
        };
        self.reconcilers.insert(name.into(), initial_register);
    }

    /// Makes an earlier module version current again. Returns false if the reconciler has no such
    /// version.
    pub fn roll_back_reconciler(&mut self, name: &str, digest: Digest) -> bool {
        let Some(definition) = self.reconciler(name) else {
            return false;
        };
        if definition.module(digest).is_none() {
            return false;
        }
        let modules = definition.modules.clone();
        set_register(
            &mut self.reconcilers,
            name,
            ReconcilerDefinition { current: digest, modules },
        );
        true
    }

    /// Returns the ids of dropped tables, including those whose name has been reused, up to
    /// `MAX_DROPPED_GENERATIONS` per name.
    pub fn dropped_table_ids(&self) -> impl Iterator<Item = TableId> + '_ {
        self.tables.iter().flat_map(|(name, entry)| {
            let end_generation = entry.entry().generation + u64::from(entry.definition().is_none());
            let dropped_generations =
                end_generation.saturating_sub(MAX_DROPPED_GENERATIONS).max(1)..end_generation;
            dropped_generations.map(move |generation| TableId::from_name(name, generation))
        })
    }

    /// Resolves every existing table to its id and module, for use by requests.
    pub fn resolve(&self) -> BTreeMap<Arc<str>, Arc<Table>> {
        let mut resolved_tables = BTreeMap::new();
        for (name, entry) in &self.tables {
            let Some((definition, (replicas, _))) = entry.definition().zip(entry.replica_counts())
            else {
                continue;
            };
            let module = definition.reconciler.as_ref().and_then(|reconciler| {
                let versions = self.reconciler(reconciler)?;
                versions.module(definition.reconciler_digest.unwrap_or(versions.current)).cloned()
            });
            let fallbacks = definition.reconciler.as_deref().zip(module.as_ref());
            let operation_fallbacks = fallbacks.map(|(reconciler, module)| {
                self.operation_fallbacks(definition, reconciler, module)
            });
            let fallbacks = fallbacks
                .map(|(reconciler, module)| self.fallback_digests(reconciler, module, |_| true));
            let table = Table {
                id: TableId::from_name(name, entry.entry().generation),
                name: name.clone(),
                fallback_modules: fallbacks.unwrap_or_default().into(),
                operation_fallbacks: operation_fallbacks.unwrap_or_default().into(),
                reconciler_deleted: definition
                    .reconciler
                    .as_ref()
                    .is_some_and(|name| self.is_reconciler_deleted(name)),
                linked_format: entry.linked_format(),
                cluster_format: self.min_format_version,
                creation_versions: CreationVersions::from_entry(entry, definition),
                history_hold: entry.hold_version(),
                promoted_us: entry.promoted_us(),
                definition: definition.clone(),
                replicas,
                module,
                validator: self.validator_of(definition).ok().flatten().cloned(),
            };
            resolved_tables.insert(name.clone(), Arc::new(table));
        }
        resolved_tables
    }

    /// Returns the digests of the reconciler's other permitted versions that have the same
    /// [`ModuleKind`] as `module`, most recently deployed first.
    fn fallback_digests(
        &self,
        reconciler: &str,
        module: &ModuleInfo,
        is_permitted: impl Fn(&Digest) -> bool,
    ) -> Vec<Digest> {
        let Some(definition) = self.reconciler(reconciler) else {
            return Vec::new();
        };
        let previously_current_digests = self.history(reconciler).rev().map(|entry| entry.digest);
        let digests_newest_first = definition.modules.iter().rev().map(|module| module.digest);
        let mut fallbacks = Vec::new();
        for digest in previously_current_digests.chain(digests_newest_first).filter(is_permitted) {
            let same_kind_module = definition
                .module(digest)
                .filter(|same_kind_module| same_kind_module.kind == module.kind);
            if same_kind_module.is_some() && digest != module.digest && !fallbacks.contains(&digest)
            {
                fallbacks.push(digest);
            }
        }
        fallbacks.truncate(MAX_FALLBACK_MODULES);
        fallbacks
    }

    /// Returns the digests of all module versions that nodes must keep loaded. A built-in module is
    /// needed only while a table uses it, because it cannot be lost.
    pub fn module_digests(&self) -> Vec<Digest> {
        let used_names: BTreeSet<_> =
            self.tables().flat_map(|(_, table)| table.module_names()).collect();
        let mut digests: Vec<Digest> = self
            .reconcilers()
            .flat_map(|(name, definition)| {
                definition.modules.iter().map(move |module| (name, module))
            })
            .filter(|(name, module)| !module.built_in || used_names.contains(name))
            .map(|(_, module)| module.digest)
            .collect();
        digests.sort_unstable();
        digests.dedup();
        digests
    }
}
