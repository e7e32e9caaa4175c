//! What operators change in the catalog, and when that is refused.
//!
//! Promises: a refused change changes nothing; a change to what is so already changes nothing and
//! succeeds, so that a client that did not get the outcome may ask again. Not promised: that what
//! was true when a change was accepted is true after catalogs merged; `catalog.rs` says what
//! becomes of that.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::history::Deed;
use super::{Catalog, Digest, MAX_RECONCILERS, MAX_TABLES, ModuleInfo, TableDefinition};
use super::{Lawfulness, MAX_MODULE_VERSIONS, SINCE_STRICT_TYPES};
use super::{MAX_KEYS, MAX_REVOKED_KEYS, keys};
use crate::access::{Key, KeyId};
use crate::format::release;

/// One change that an operator asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CatalogChange {
    /// Makes or changes a table.
    SetTable {
        name: Arc<str>,
        definition: TableDefinition,
        /// The definition that the operator had read, if the change concerns only the settings in
        /// which the new one differs.
        seen: Option<Box<TableDefinition>>,
    },
    /// Ends a table's life.
    DeleteTable { name: Arc<str> },
    /// Makes a module the current one of a reconciler.
    SetReconciler { name: Arc<str>, module: ModuleInfo },
    /// Adds a module to a reconciler for tables that pin it, without making it current. If the
    /// reconciler does not exist, this makes it.
    AddModule { name: Arc<str>, module: ModuleInfo },
    /// Makes a digest that a reconciler had its current one again; without a digest, the one before
    /// the present.
    RollBack { name: Arc<str>, digest: Option<Digest> },
    /// Ends a reconciler's life.
    DeleteReconciler { name: Arc<str> },
    /// Makes or changes a key.
    SetKey {
        id: KeyId,
        key: Box<Key>,
        /// The key that the operator had read; none: the key is new.
        seen: Option<Box<Key>>,
    },
    /// Revokes keys for ever.
    RevokeKeys {
        ids: BTreeSet<KeyId>,
        /// Whether the keys that were made with them stay valid.
        keeps_made: bool,
    },
}

/// Which node makes a change, and when: for the history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stamp {
    pub at_us: u64,
    /// The node's name.
    pub by: Arc<str>,
}

/// The result of a change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Applied {
    /// Whether the name is new.
    pub created: bool,
    /// False when everything was so already.
    pub changed: bool,
    /// For a reconciler: the digest that was current before, and the present one.
    pub before: Option<Digest>,
    pub current: Option<Digest>,
    /// For keys: the names of the members that have not confirmed that they know the change.
    pub unconfirmed: Vec<Arc<str>>,
}

/// Why a change is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChangeRefused {
    #[error("{0}")]
    InvalidTable(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("no table has this name")]
    NoSuchTable,
    #[error("no reconciler has this name or digest")]
    NoSuchReconciler,
    #[error(
        "the reconciler {name:?} has no earlier version to go back to; upload the one you want"
    )]
    NothingBefore { name: Arc<str> },
    #[error(
        "the reconciler {name:?} is used by {}; give {} another reconciler, or delete {}, first",
        listed(tables),
        them(tables),
        them(tables)
    )]
    InUse {
        name: Arc<str>,
        /// The names of the tables; never empty.
        tables: Vec<Arc<str>>,
    },
    #[error(
        "{what} came with kinfold {}, and {} of an older release: upgrade {}, then ask \
         again",
        release(*since),
        if nodes.len() == 1 { format!("node {} is", nodes[0]) } else { format!("nodes {} are", nodes.join(", ")) },
        if nodes.len() == 1 { "it" } else { "them" }
    )]
    NodesTooOld {
        /// What the change uses, in words for people.
        what: Arc<str>,
        /// The format version since which messages can carry it.
        since: u32,
        /// The names of the members that do not know that version; never empty.
        nodes: Vec<Arc<str>>,
    },
    #[error(
        "the reconciler {name:?} is built in and stays; what was uploaded under its name is taken \
         back by a rollback"
    )]
    BuiltIn { name: Arc<str> },
    #[error("no key has this id, or it was revoked")]
    NoSuchKey,
    #[error("there was a key with this id before; ask again, which draws another one")]
    KeyExists,
    #[error(
        "there are {MAX_KEYS} keys, or {MAX_REVOKED_KEYS} that were revoked: revoke those that \
         expired, and let keys expire instead of revoking them"
    )]
    TooManyKeys,
}

/// How many tables an error names before it only gives their number.
const LISTED_TABLES: usize = 8;
/// The same for reconcilers: the built-in ones, and some more.
const LISTED_RECONCILERS: usize = 16;

fn listed(tables: &[Arc<str>]) -> String {
    let names: Vec<&str> = tables.iter().take(LISTED_TABLES).map(AsRef::as_ref).collect();
    let noun = if tables.len() == 1 { "table" } else { "tables" };
    let more = match tables.len().saturating_sub(LISTED_TABLES) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    format!("the {noun} {}{more}", names.join(", "))
}

fn them(tables: &[Arc<str>]) -> &'static str {
    if tables.len() == 1 { "it" } else { "them" }
}

fn too_many_versions(name: &str) -> ChangeRefused {
    ChangeRefused::InvalidModule(format!(
        "{name:?} has {MAX_MODULE_VERSIONS} versions, and tables pin them all; unpin one, or \
         upload under another name"
    ))
}

impl CatalogChange {
    /// What the change uses that not every release knows, and the format version since which
    /// messages can carry it.
    pub fn needed(&self) -> Option<(Arc<str>, u32)> {
        match self {
            CatalogChange::SetTable { definition, .. } => {
                let (setting, since) = definition.needed()?;
                Some((format!("the setting {setting:?}").into(), since))
            }
            CatalogChange::SetKey { .. } => Some(("what keys need".into(), keys::SINCE)),
            CatalogChange::SetReconciler { module, .. }
            | CatalogChange::AddModule { module, .. } => {
                Some((module.kind.novelty()?.into(), SINCE_STRICT_TYPES))
            }
            CatalogChange::DeleteTable { .. }
            | CatalogChange::RollBack { .. }
            | CatalogChange::DeleteReconciler { .. }
            | CatalogChange::RevokeKeys { .. } => None,
        }
    }

    /// Whether a majority of the nodes must have the change before it counts. An operator who makes
    /// or changes a key learns which nodes do not know it yet, and can act on that.
    pub fn needs_majority(&self) -> bool {
        !matches!(self, CatalogChange::SetKey { .. })
    }

    /// How long a node waits for live members that have not heard of the change, once it is durable
    /// on a majority, in milliseconds. A client that has made a table may use it at another node
    /// next, and a key is of use only where it is known. A revoked key must end soon everywhere,
    /// and a short wait tells slow members from those that are cut off.
    pub fn patience_ms(&self) -> u64 {
        match self {
            CatalogChange::SetKey { .. } => 2_000,
            CatalogChange::RevokeKeys { .. } => 250,
            _ => 1_000,
        }
    }
}

impl Catalog {
    /// The modules with which the change has tables fold: a majority must hold them before the
    /// change is made. Also checks whether the change is possible at present.
    pub fn needs(&self, change: &CatalogChange) -> Result<Vec<Digest>, ChangeRefused> {
        match change {
            CatalogChange::SetTable { name, definition, .. } => {
                if self.table(name).is_none() && self.tables().count() >= MAX_TABLES {
                    return Err(ChangeRefused::InvalidTable(format!(
                        "there are {MAX_TABLES} tables already; delete one first"
                    )));
                }
                self.check_reconciler_of(definition)
                    .map(|digest| digest.into_iter().collect())
                    .map_err(ChangeRefused::InvalidTable)
            }
            CatalogChange::DeleteTable { name } => match self.table(name) {
                Some(_) => Ok(Vec::new()),
                None => Err(ChangeRefused::NoSuchTable),
            },
            CatalogChange::SetReconciler { name, module }
            | CatalogChange::AddModule { name, module } => {
                let room = self.reconcilers().count() < MAX_RECONCILERS;
                if self.reconciler(name).is_none() && !room {
                    return Err(ChangeRefused::InvalidModule(format!(
                        "there are {MAX_RECONCILERS} reconcilers already; delete one first"
                    )));
                }
                if matches!(change, CatalogChange::SetReconciler { .. }) {
                    self.check_tables_of(name, module)?;
                }
                Ok(vec![module.digest])
            }
            CatalogChange::RollBack { name, digest } => {
                let module = self.module_before(name, *digest)?;
                self.check_tables_of(name, module)?;
                Ok(vec![module.digest])
            }
            CatalogChange::DeleteReconciler { name } => {
                let known = self.reconciler(name).ok_or(ChangeRefused::NoSuchReconciler)?;
                let built_in = |module: &ModuleInfo| module.lawfulness == Lawfulness::BuiltIn;
                if known.modules.iter().any(built_in) {
                    return Err(ChangeRefused::BuiltIn { name: name.clone() });
                }
                let tables: Vec<Arc<str>> = self.tables_of(name).cloned().collect();
                if tables.is_empty() {
                    Ok(Vec::new())
                } else {
                    let name = name.clone();
                    Err(ChangeRefused::InUse { name, tables })
                }
            }
            CatalogChange::SetKey { id, key, seen } => {
                let made_by = seen.is_none().then_some(key.made_by);
                self.may_set_key(*id, made_by).map(|()| Vec::new())
            }
            CatalogChange::RevokeKeys { ids, .. } => {
                match ids.iter().any(|id| self.key(*id).is_some()) {
                    true => Ok(Vec::new()),
                    false => Err(ChangeRefused::NoSuchKey),
                }
            }
        }
    }

    /// The digest with which a table of this definition would fold, or why it cannot.
    fn check_reconciler_of(&self, definition: &TableDefinition) -> Result<Option<Digest>, String> {
        let Some(reconciler) = &definition.reconciler else {
            return Ok(None);
        };
        let Some(known) = self.reconciler(reconciler) else {
            let names: Vec<&str> = self.reconcilers().map(|(name, _)| &**name).collect();
            let known = match names.len() {
                0 => "none was uploaded yet".to_owned(),
                1..=LISTED_RECONCILERS => format!("there are {}", names.join(", ")),
                many => format!("there are {many}, which GET /v1/reconcilers lists"),
            };
            return Err(format!(
                "no reconciler is named {reconciler:?}; {known}; PUT /v1/reconcilers/{reconciler} \
                 uploads one"
            ));
        };
        let digest = definition.reconciler_digest.unwrap_or(known.current);
        match known.module(digest) {
            Some(module) => match module.misfit(reconciler, definition) {
                None => Ok(Some(digest)),
                Some((why, advice)) => Err(format!("reconciler: {why}; {advice}")),
            },
            None => Err(format!(
                "the reconciler {reconciler:?} does not have the digest {digest}; GET \
                 /v1/reconcilers/{reconciler} lists those it has"
            )),
        }
    }

    /// The module to which a rollback goes: the one that is named, or else the one before.
    fn module_before(
        &self,
        name: &Arc<str>,
        digest: Option<Digest>,
    ) -> Result<&ModuleInfo, ChangeRefused> {
        let known = self.reconciler(name).ok_or(ChangeRefused::NoSuchReconciler)?;
        let nothing = || ChangeRefused::NothingBefore { name: name.clone() };
        let digest = match digest {
            Some(digest) => digest,
            None => self.previous(name).ok_or_else(nothing)?,
        };
        let module = known.module(digest);
        module.ok_or(ChangeRefused::NoSuchReconciler)
    }

    /// Refuses a module as the current one of a reconciler whose tables could not use it.
    fn check_tables_of(&self, name: &str, module: &ModuleInfo) -> Result<(), ChangeRefused> {
        let mut following = self.tables().filter(|(_, table)| {
            table.reconciler.as_deref() == Some(name) && table.reconciler_digest.is_none()
        });
        let misfit = following.find_map(|(table, definition)| {
            let (why, _) = module.misfit(name, definition)?;
            Some(format!(
                "the table {table} uses {name:?}, but this module cannot work for it: {why}; upload \
                 it under another name"
            ))
        });
        misfit.map_or(Ok(()), |why| Err(ChangeRefused::InvalidModule(why)))
    }

    /// Makes a change.
    pub fn apply(
        &mut self,
        change: &CatalogChange,
        stamp: &Stamp,
    ) -> Result<Applied, ChangeRefused> {
        let needed = self.needs(change)?;
        let mut applied = Applied::default();
        match change {
            CatalogChange::SetTable { name, definition, seen } => {
                applied.created = self.table(name).is_none();
                let before = self.table(name).cloned();
                if before.as_ref() != Some(definition) {
                    self.change_table(name, seen.as_deref(), definition.clone());
                }
                applied.changed = before.as_ref() != self.table(name);
            }
            CatalogChange::DeleteTable { name } => applied.changed = self.delete_table(name),
            CatalogChange::SetReconciler { name, module } => {
                applied.before = self.reconciler(name).map(|known| known.current);
                applied.created = applied.before.is_none();
                applied.current = Some(module.digest);
                applied.changed = applied.before != applied.current;
                if applied.changed {
                    if !self.set_reconciler(name, module.clone()) {
                        return Err(too_many_versions(name));
                    }
                    self.note(name, stamp.at_us, &stamp.by, Deed::Uploaded);
                }
            }
            CatalogChange::AddModule { name, module } => {
                let known = self.reconciler(name);
                applied.before = known.map(|known| known.current);
                applied.created = known.is_none();
                applied.current = applied.before.or(Some(module.digest));
                applied.changed = known.is_none_or(|known| known.module(module.digest).is_none());
                if applied.changed && !self.add_module(name, module.clone(), applied.before) {
                    return Err(too_many_versions(name));
                }
            }
            CatalogChange::RollBack { name, .. } => {
                applied.before = self.reconciler(name).map(|known| known.current);
                applied.current = needed.first().copied();
                applied.changed = applied.before != applied.current;
                if let Some(digest) = applied.current.filter(|_| applied.changed) {
                    self.roll_back_reconciler(name, digest);
                    self.note(name, stamp.at_us, &stamp.by, Deed::RolledBack);
                }
            }
            CatalogChange::DeleteReconciler { name } => {
                applied.before = self.reconciler(name).map(|known| known.current);
                applied.changed = self.delete_reconciler(name);
                self.merge_histories(&Catalog::default());
            }
            CatalogChange::SetKey { id, key, seen } => {
                applied = self.set_key(*id, seen.as_deref(), key);
            }
            CatalogChange::RevokeKeys { ids, keeps_made } => {
                applied = self.revoke_keys(ids, *keeps_made, stamp.at_us);
            }
        }
        Ok(applied)
    }

    /// The part of the catalog that other nodes must know for a change to be durable: everything
    /// about the names in it.
    pub fn excerpt(&self, change: &CatalogChange) -> Catalog {
        let mut excerpt = Catalog::default();
        let reconciler = match change {
            CatalogChange::SetTable { name, .. } | CatalogChange::DeleteTable { name } => {
                let table = self.tables.get(name);
                excerpt.tables.extend(table.map(|table| (name.clone(), table.clone())));
                table
                    .and_then(|table| table.definition())
                    .and_then(|definition| definition.reconciler.clone())
            }
            CatalogChange::SetReconciler { name, .. }
            | CatalogChange::AddModule { name, .. }
            | CatalogChange::RollBack { name, .. }
            | CatalogChange::DeleteReconciler { name } => Some(name.clone()),
            CatalogChange::SetKey { id, .. } => return self.excerpt_of_keys([*id]),
            CatalogChange::RevokeKeys { ids, .. } => {
                return self.excerpt_of_keys(ids.iter().copied());
            }
        };
        if let Some(name) = reconciler {
            let register = self.reconcilers.get(&name).cloned();
            let history = self.histories.get(&name).cloned();
            excerpt.reconcilers.extend(register.map(|register| (name.clone(), register)));
            excerpt.histories.extend(history.map(|history| (name, history)));
        }
        excerpt
    }
}
