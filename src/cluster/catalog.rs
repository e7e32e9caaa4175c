//! The catalog: tables, reconcilers and keys, as every node knows them.
//!
//! It is a set of versioned entries, of which gossip carries those that differ. Promises: merging
//! is commutative and idempotent, and nodes that have heard of the same changes know the same; a
//! deletion beats every change to the life that it ended; a name that is made again begins a new
//! life, with another table id; two changes at once to different settings of a table both survive
//! (`entry.rs`). Not promised: the same of reconcilers, where the upload with the higher version
//! and then the greater digest becomes the current one, on every node. Nor that a table folds if it
//! was pointed at a reconciler while another node deleted that reconciler: it shows its siblings
//! with the reason, takes no values, and works again when either is set again.
//!
//! The catalog also says which releases may take part: [`Catalog::oldest`].
//!
//! `settings.rs` lists the settings of a table, with all that there is to say about each.
//! `change.rs` says what operators change and when that is refused; `history.rs` remembers which
//! module was made current, when, and on which node.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::id::TableId;
use super::replica::SiblingLimits;
use super::siblings::SiblingSet;
use crate::format;

mod api;
mod change;
pub mod consistency;
mod digest;
mod entry;
mod history;
mod indexes;
mod keys;
mod modules;
mod parts;
pub mod settings;
pub mod table_changes;
mod table_entry;
pub mod table_spec;
#[cfg(test)]
mod tests;
mod written;

pub use api::{STREAM_MS, TableApi};
pub use change::{Applied, CatalogChange, ChangeRefused, Stamp};
pub use consistency::Consistency;
pub use digest::{Digest, DigestError};
pub use entry::{Entry, Setting, Settings};
pub use history::{Deed, History, HistoryEntry, MAX_HISTORY};
pub use indexes::{Births, IndexDefinition, Indexes, MAX_INDEXES};
pub(crate) use keys::Keys;
pub use keys::{MAX_KEYS, MAX_REVOKED_KEYS};
pub use modules::{Lawfulness, ModuleInfo, ModuleKind, ReconcilerDefinition, SINCE_STRICT_TYPES};
pub use parts::PartDigest;
pub use settings::{DEFAULT_MAX_ACTORS, TableDefinition};
pub(crate) use table_entry::TableEntry;
use table_entry::first_life;

/// How many tables a catalog holds at most: it travels whole, and each is some
/// hundred bytes.
pub const MAX_TABLES: usize = 1024;
/// The built-in reconciler whose result is always one of the values that it folds.
const LAST_WRITE_WINS: &str = "lww";
/// How many reconcilers a catalog holds at most, for the same reason.
pub const MAX_RECONCILERS: usize = 1024;
/// How many digests of one reconciler are remembered for a rollback. A further one drops the oldest
/// that is neither current, nor pinned by a table, nor built in.
pub const MAX_MODULE_VERSIONS: usize = 64;
/// How many other versions of a module a node tries for siblings that the current one does not
/// accept: operators go back one or two versions, and each try costs one more fold.
pub const MAX_OTHER_MODULES: usize = 3;
/// The longest name of a table or reconciler, in bytes.
pub const MAX_NAME_BYTES: usize = 128;
/// How many earlier lives of a table's name the catalog knows as ended. Nodes forget the rows of an
/// ended table at once.
const MAX_ENDED_LIVES: u64 = 64;

/// How many replicas: a number, a majority of n, or all of n.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum QuorumSize {
    Count(u32),
    Quorum,
    All,
}

impl QuorumSize {
    /// The number of replicas in a table with this `n`; none when it is 0 or more than `n`.
    pub fn resolve(self, n: u32) -> Option<u32> {
        match self {
            QuorumSize::Count(count) => (1..=n).contains(&count).then_some(count),
            QuorumSize::Quorum => Some(n / 2 + 1),
            QuorumSize::All => Some(n),
        }
    }
}

/// A value, with what decides between two of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Register<T> {
    /// The number of this life of the name, from 1.
    pub generation: u64,
    /// The number of this change in this life. 0 is the initial proposal of a config file: it
    /// yields to every change that an operator made.
    pub version: u64,
    /// None: deleted.
    pub value: Option<T>,
}

impl<T: Serialize> Register<T> {
    /// The order that decides between two registers: the later life wins, then a deletion, then the
    /// later change, then the greater digest, which is an arbitrary choice that is the same on all
    /// nodes.
    fn rank(&self) -> (u64, bool, u64, [u8; 32]) {
        // The digest covers the oldest format, because all releases must come to the same result.
        let bytes = format::encode(&self.value, format::FIRST).unwrap_or_default();
        (self.generation, self.value.is_none(), self.version, Digest::of(&bytes).0)
    }
}

/// Tables, reconcilers and keys by name. `format/catalog.rs` describes the stored form.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// See [`Catalog::oldest`].
    pub(crate) oldest: u32,
    pub(crate) tables: BTreeMap<Arc<str>, TableEntry>,
    pub(crate) reconcilers: BTreeMap<Arc<str>, Register<ReconcilerDefinition>>,
    /// The changes of the reconcilers.
    pub(crate) histories: BTreeMap<Arc<str>, History>,
    /// The access keys.
    pub(crate) keys: Keys,
}

impl Default for Catalog {
    fn default() -> Self {
        Catalog {
            oldest: format::FIRST,
            tables: BTreeMap::new(),
            reconcilers: BTreeMap::new(),
            histories: BTreeMap::new(),
            keys: Keys::default(),
        }
    }
}

/// A table as requests use it: its definition, with the reconciler looked up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    pub id: TableId,
    pub name: Arc<str>,
    pub definition: TableDefinition,
    /// The module that folds the table's siblings, if it has one.
    pub module: Option<ModuleInfo>,
    /// Other versions of that module, at most [`MAX_OTHER_MODULES`], those that were current last
    /// first. They may accept siblings that the module does not.
    pub other_modules: Arc<[Digest]>,
    /// Whether the reconciler that the table names was deleted.
    pub is_orphaned: bool,
    /// None if it has never had a history or an index.
    pub births: Option<Births>,
}

impl Table {
    /// The limits that a write obeys. An unlawful module never folds what is stored, only what is
    /// read.
    pub fn limits(&self) -> SiblingLimits {
        let fold_above = self.module.as_ref().and_then(|module| {
            let unlawful = matches!(module.lawfulness, Lawfulness::Unlawful { .. });
            let default = if module.folds_eagerly() { 1 } else { 16 };
            let fold_above = self.definition.fold_above.unwrap_or(default);
            // A write that may be folded is never refused because of the number of siblings.
            (!unlawful).then(|| fold_above.min(self.definition.max_siblings) as usize)
        });
        SiblingLimits {
            fold_above,
            max_siblings: self.definition.max_siblings as usize,
            max_actors: self.definition.max_actors as usize,
        }
    }

    /// Whether the version that was written last is the item's value, and all others are dropped.
    pub fn last_write_wins(&self) -> bool {
        let is_built_in = self.module.as_ref().is_some_and(|module| module.built_in);
        is_built_in && self.definition.reconciler.as_deref() == Some(LAST_WRITE_WINS)
    }

    /// Whether the item has ended by this time, so that clients do not get it.
    pub fn has_ended(&self, set: &SiblingSet, now_us: u64) -> bool {
        // A single version ends at the same time whatever the reconciler.
        let is_decided = set.len() > 1 && self.last_write_wins();
        let ends_us = is_decided.then(|| set.ends().at_us(true)).flatten();
        set.has_ended(now_us) || ends_us.is_some_and(|ends_us| ends_us <= now_us)
    }

    /// Whether clients send operations instead of values.
    pub fn is_data_type(&self) -> bool {
        self.module.as_ref().is_some_and(|module| module.kind.takes_operations())
    }
}

fn merge<T: Serialize + Clone + PartialEq>(
    mine: &mut BTreeMap<Arc<str>, Register<T>>,
    theirs: &BTreeMap<Arc<str>, Register<T>>,
) -> bool {
    let mut changed = false;
    for (name, register) in theirs {
        let yields = mine.get(name).is_none_or(|known| known.rank() < register.rank());
        if yields {
            mine.insert(name.clone(), register.clone());
            changed = true;
        }
    }
    changed
}

/// Sets a value: a new life for a deleted or unknown name, otherwise the next version.
fn set<T>(registers: &mut BTreeMap<Arc<str>, Register<T>>, name: &str, value: T) {
    let (generation, version) = match registers.get(name) {
        None => (1, 1),
        Some(Register { generation, value: None, .. }) => (generation + 1, 1),
        Some(Register { generation, version, .. }) => (*generation, version + 1),
    };
    registers.insert(name.into(), Register { generation, version, value: Some(value) });
}

/// Ends a life. Returns whether there was one.
fn delete<T>(registers: &mut BTreeMap<Arc<str>, Register<T>>, name: &str) -> bool {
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
    /// Takes over what the other catalog knows better. Returns whether anything changed.
    pub fn merge(&mut self, other: &Catalog) -> bool {
        let mut tables = false;
        for (name, theirs) in &other.tables {
            match self.tables.get_mut(name) {
                Some(mine) => tables |= mine.merge(theirs),
                None => {
                    self.tables.insert(name.clone(), theirs.clone());
                    tables = true;
                }
            }
        }
        let reconcilers = merge(&mut self.reconcilers, &other.reconcilers);
        let histories = self.merge_histories(other);
        let keys = self.keys.merge(&other.keys);
        let raised = self.raise(other.oldest);
        tables || reconcilers || histories || keys || raised
    }

    /// The oldest format version that a member must know to take part. It rises with the first use
    /// of something that older releases do not know, and never falls.
    pub fn oldest(&self) -> u32 {
        self.oldest
    }

    /// Something is used that exists since this format version. Returns whether that excludes a
    /// release that could take part before.
    fn raise(&mut self, since: u32) -> bool {
        let before = self.oldest;
        self.oldest = before.max(since);
        self.oldest != before
    }

    /// The definition of a table that exists.
    pub fn table(&self, name: &str) -> Option<&TableDefinition> {
        self.tables.get(name)?.definition()
    }

    /// Whether an operator or a config file has set this setting of a table.
    pub fn is_decided(&self, table: &str, setting: &str) -> bool {
        let entry = self.tables.get(table).map(TableEntry::entry);
        let settings = entry.and_then(|entry| entry.settings.as_ref());
        settings.is_some_and(|settings| settings.contains_key(setting))
    }

    /// Whether there are strict tables. A cluster with some never gives itself up for another one:
    /// what it has told clients has to stay true.
    pub fn has_strict(&self) -> bool {
        self.tables().any(|(_, definition)| definition.is_strict())
    }

    /// Whether a table that is being restored is the first one of its name.
    pub fn is_first_of_its_name(&self, table: &str) -> bool {
        self.tables.get(table).is_some_and(|table| {
            let definition = table.definition();
            definition.is_some_and(|it| first_life(it) == table.entry().generation)
        })
    }

    /// Whether there was a table of this name, and is none.
    pub fn is_deleted(&self, table: &str) -> bool {
        let entry = self.tables.get(table);
        entry.is_some_and(|entry| entry.definition().is_none())
    }

    /// The number of the present or last life of a table's name; 0 if there never was such a table.
    pub fn life(&self, table: &str) -> u64 {
        let entry = self.tables.get(table);
        entry.map_or(0, |table| table.entry().generation)
    }

    /// The number of the life that begins if a table of this name is made now.
    pub fn next_life(&self, table: &str, definition: &TableDefinition) -> u64 {
        match self.life(table) {
            0 => first_life(definition),
            last => last + 1,
        }
    }

    /// Takes over what others have decided about a name, unless this catalog knows as much: the table
    /// has this definition in this life, or was deleted.
    pub fn learn_table(&mut self, name: &str, life: u64, definition: Option<TableDefinition>) {
        if life > self.life(name) {
            self.raise(definition.as_ref().map_or(0, TableDefinition::since));
            let decided = TableEntry::new(life, 1, definition);
            self.tables.insert(name.into(), decided);
        }
    }

    /// The names of all tables that exist or were deleted.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.tables.keys()
    }

    /// The definition of a reconciler that exists.
    pub fn reconciler(&self, name: &str) -> Option<&ReconcilerDefinition> {
        self.reconcilers.get(name)?.value.as_ref()
    }

    /// The tables that exist, by name.
    pub fn tables(&self) -> impl Iterator<Item = (&Arc<str>, &TableDefinition)> {
        self.tables.iter().filter_map(|(name, entry)| Some((name, entry.definition()?)))
    }

    /// The reconcilers that exist, by name.
    pub fn reconcilers(&self) -> impl Iterator<Item = (&Arc<str>, &ReconcilerDefinition)> {
        self.reconcilers.iter().filter_map(|(name, entry)| Some((name, entry.value.as_ref()?)))
    }

    /// Makes or changes a table. Its differences count as the latest change.
    pub fn set_table(&mut self, name: &str, definition: TableDefinition) {
        self.change_table(name, None, definition);
    }

    /// Changes the settings in which the definition differs from the one that the caller had
    /// `seen`. What other nodes have changed since stays.
    pub fn change_table(
        &mut self,
        name: &str,
        seen: Option<&TableDefinition>,
        definition: TableDefinition,
    ) {
        self.raise_for(&definition);
        match self.tables.get_mut(name) {
            Some(entry) => entry.set(seen, &definition),
            None => {
                let entry = TableEntry::new(first_life(&definition), 1, Some(definition));
                self.tables.insert(name.into(), entry);
            }
        }
    }

    /// Makes a table that a config file names for the first time. It yields to everything that
    /// other nodes know of that name.
    pub fn propose_table(&mut self, name: &str, definition: TableDefinition) {
        if !self.tables.contains_key(name) {
            self.raise_for(&definition);
            let first = TableEntry::new(1, 0, Some(definition));
            self.tables.insert(name.into(), first);
        }
    }

    /// Ends a table's life. Returns whether it had one.
    pub fn delete_table(&mut self, name: &str) -> bool {
        self.tables.get_mut(name).is_some_and(TableEntry::delete)
    }

    /// Makes a digest the current one of a reconciler, and adds it to those that the reconciler
    /// had. Returns false when there is no room for it, because tables pin all the others.
    pub fn set_reconciler(&mut self, name: &str, module: ModuleInfo) -> bool {
        self.add_module(name, module, None)
    }

    /// The same, but the reconciler keeps its current digest, if it has one.
    pub(super) fn add_module(
        &mut self,
        name: &str,
        module: ModuleInfo,
        stays: Option<Digest>,
    ) -> bool {
        let mut modules = self.reconciler(name).map_or_else(Vec::new, |r| r.modules.clone());
        let (added, kind) = (module.digest, module.kind);
        let current = stays.unwrap_or(added);
        let known = modules.iter().position(|known| known.digest == added);
        match known.map(|place| modules.remove(place)) {
            // A built-in module stays known as built in, even if a client uploads it again.
            Some(known) if known.lawfulness == Lawfulness::BuiltIn => modules.push(known),
            _ => modules.push(module),
        }
        while modules.len() > MAX_MODULE_VERSIONS {
            let is_wanted = |module: &ModuleInfo| {
                [current, added].contains(&module.digest)
                    || module.lawfulness == Lawfulness::BuiltIn
                    || self.is_pinned(name, module.digest)
            };
            match modules.iter().position(|module| !is_wanted(module)) {
                Some(oldest) => modules.remove(oldest),
                None => return false,
            };
        }
        set(&mut self.reconcilers, name, ReconcilerDefinition { current, modules });
        if kind.novelty().is_some() {
            self.raise(SINCE_STRICT_TYPES);
        }
        true
    }

    /// Ends a reconciler's life. Returns whether it had one.
    pub fn delete_reconciler(&mut self, name: &str) -> bool {
        delete(&mut self.reconcilers, name)
    }

    /// Whether a table is pinned to this digest of the reconciler, whatever the current one is.
    fn is_pinned(&self, name: &str, digest: Digest) -> bool {
        self.tables().any(|(_, table)| {
            table.reconciler.as_deref() == Some(name) && table.reconciler_digest == Some(digest)
        })
    }

    /// The tables that name a reconciler.
    pub fn tables_of(&self, reconciler: &str) -> impl Iterator<Item = &Arc<str>> {
        self.tables()
            .filter(move |(_, table)| table.reconciler.as_deref() == Some(reconciler))
            .map(|(name, _)| name)
    }

    /// Adds a reconciler that is compiled into the server, as a proposal that yields to every
    /// upload under its name. An uploaded one that was deleted leaves the name free.
    pub fn propose_reconciler(&mut self, name: &str, module: ModuleInfo) {
        let definition = ReconcilerDefinition { current: module.digest, modules: vec![module] };
        let known = self.reconcilers.get(name);
        if known.is_some_and(|known| known.value.is_some()) {
            return;
        }
        let proposal = Register {
            generation: known.map_or(0, |deleted| deleted.generation) + 1,
            version: 0,
            value: Some(definition),
        };
        self.reconcilers.insert(name.into(), proposal);
    }

    /// Makes an older digest of a reconciler its current one again. Returns
    /// whether the reconciler has that digest.
    pub fn roll_back_reconciler(&mut self, name: &str, digest: Digest) -> bool {
        let Some(definition) = self.reconciler(name) else {
            return false;
        };
        if definition.module(digest).is_none() {
            return false;
        }
        let modules = definition.modules.clone();
        set(&mut self.reconcilers, name, ReconcilerDefinition { current: digest, modules });
        true
    }

    /// The ids of deleted tables, including earlier lives of names that are in use again: for each
    /// name the last `MAX_ENDED_LIVES`.
    pub fn ended_tables(&self) -> impl Iterator<Item = TableId> + '_ {
        self.tables.iter().flat_map(|(name, entry)| {
            let lives = entry.entry().generation + u64::from(entry.definition().is_none());
            let ended = lives.saturating_sub(MAX_ENDED_LIVES).max(1)..lives;
            ended.map(move |generation| TableId::of(name, generation))
        })
    }

    /// Every table with its id and module, as requests use them.
    pub fn resolve(&self) -> BTreeMap<Arc<str>, Arc<Table>> {
        let mut resolved = BTreeMap::new();
        for (name, entry) in &self.tables {
            let Some(definition) = entry.definition() else {
                continue;
            };
            let module = definition.reconciler.as_ref().and_then(|reconciler| {
                let known = self.reconciler(reconciler)?;
                known.module(definition.reconciler_digest.unwrap_or(known.current)).cloned()
            });
            let others = definition.reconciler.as_deref().zip(module.as_ref());
            let others = others.map(|(reconciler, module)| self.others(reconciler, module));
            let table = Table {
                id: TableId::of(name, entry.entry().generation),
                name: name.clone(),
                other_modules: others.unwrap_or_default().into(),
                is_orphaned: definition.reconciler.as_ref().is_some_and(|reconciler| {
                    let register = self.reconcilers.get(reconciler);
                    register.is_some_and(|register| register.value.is_none())
                }),
                births: Births::of(entry.entry(), definition),
                definition: definition.clone(),
                module,
            };
            resolved.insert(name.clone(), Arc::new(table));
        }
        resolved
    }

    /// Other versions of a reconciler's module that are of the same kind.
    fn others(&self, reconciler: &str, module: &ModuleInfo) -> Vec<Digest> {
        let Some(known) = self.reconciler(reconciler) else {
            return Vec::new();
        };
        let was_current = self.history(reconciler).rev().map(|entry| entry.digest);
        let newest_first = known.modules.iter().rev().map(|module| module.digest);
        let mut others = Vec::new();
        for digest in was_current.chain(newest_first) {
            let other = known.module(digest).filter(|other| other.kind == module.kind);
            if other.is_some() && digest != module.digest && !others.contains(&digest) {
                others.push(digest);
            }
        }
        others.truncate(MAX_OTHER_MODULES);
        others
    }

    /// Every digest that a reconciler has or had, whose module is worth keeping.
    pub fn digests(&self) -> Vec<Digest> {
        let mut digests: Vec<Digest> = self
            .reconcilers()
            .flat_map(|(_, definition)| definition.modules.iter().map(|module| module.digest))
            .collect();
        digests.sort_unstable();
        digests.dedup();
        digests
    }
}
