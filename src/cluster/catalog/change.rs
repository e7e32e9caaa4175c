//! Validates and applies the catalog changes that operators request.
//!
//! Guarantees: a rejected change has no effect. A change to the current state succeeds as a no-op,
//! so a client that missed the response can retry.
//!
//! Validation is local: a precondition may no longer hold after catalogs merge. The parent module
//! describes the outcome.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::history::Deed;
use super::{Catalog, Digest, MAX_RECONCILERS, MAX_TABLES, ModuleInfo, TableDefinition};
use super::{Lawfulness, MAX_MODULE_VERSIONS, SINCE_STRICT_TYPES};
use super::{MAX_KEYS, MAX_REVOKED_KEYS, keys};
use crate::access::{Key, KeyId};
use crate::format::release;

/// A catalog change requested by an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CatalogChange {
    /// Creates or updates a table.
    SetTable {
        name: Arc<str>,
        definition: TableDefinition,
        /// The definition that the operator had read. If set, only the settings that differ from it
        /// are updated.
        seen: Option<Box<TableDefinition>>,
    },
    /// Drops a table.
    DeleteTable { name: Arc<str> },
    /// Makes a module the current version of a reconciler.
    SetReconciler { name: Arc<str>, module: ModuleInfo },
    /// Adds a module version that tables can pin, without making it current. Creates the reconciler
    /// if it does not exist.
    AddModule { name: Arc<str>, module: ModuleInfo },
    /// Rolls a reconciler back to the version `digest`, or to the previous version if `digest` is
    /// `None`.
    RollBack { name: Arc<str>, digest: Option<Digest> },
    /// Deletes a reconciler.
    DeleteReconciler { name: Arc<str> },
    /// Creates or updates an access key.
    SetKey {
        id: KeyId,
        key: Box<Key>,
        /// The version of the key that the operator had read, or `None` to create the key.
        seen: Option<Box<Key>>,
    },
    /// Revokes access keys permanently.
    RevokeKeys {
        ids: BTreeSet<KeyId>,
        /// Whether keys created with the revoked keys stay valid.
        keeps_made: bool,
    },
}

/// The time and node of a catalog change, for the reconciler history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stamp {
    pub at_us: u64,
    /// Name of the node that accepted the change.
    pub by: Arc<str>,
}

/// The result of applying a catalog change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Applied {
    /// Whether the change created the table, reconciler or key.
    pub created: bool,
    /// False if the change was a no-op.
    pub changed: bool,
    /// For a reconciler change, the digest that was current before it.
    pub before: Option<Digest>,
    pub current: Option<Digest>,
    /// For an access key change, the names of the members that have not acknowledged it.
    pub unconfirmed: Vec<Arc<str>>,
}

/// The reason why a catalog change was rejected.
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
        /// Names of the tables that use the reconciler. Never empty.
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
        /// Human-readable name of the feature that the change uses.
        what: Arc<str>,
        /// The first format version that supports the feature.
        since: u32,
        /// Names of the members that do not support that version. Never empty.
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

/// Maximum number of tables named in an error message. The rest are only counted.
const LISTED_TABLES: usize = 8;
/// Maximum number of reconcilers named in an error message: enough for the built-in ones and a few
/// more.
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
    /// Returns the newest feature that the change uses and the format version that introduced it,
    /// or `None` if all releases support the change.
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

    /// Returns whether the change must reach a majority of nodes to succeed. Creating or updating
    /// an access key need not: the operator gets the list of nodes that have not acknowledged it.
    pub fn needs_majority(&self) -> bool {
        !matches!(self, CatalogChange::SetKey { .. })
    }

    /// Returns how long to wait for the remaining live members once the change is durable on a
    /// majority, in milliseconds.
    ///
    /// A client may use a new table or access key on another node immediately. A revocation must
    /// take effect everywhere quickly, and a short wait distinguishes slow members from partitioned
    /// ones.
    pub fn patience_ms(&self) -> u64 {
        match self {
            CatalogChange::SetKey { .. } => 2_000,
            CatalogChange::RevokeKeys { .. } => 250,
            _ => 1_000,
        }
    }
}

impl Catalog {
    /// Checks that `change` is currently valid. Returns the modules that it deploys, which a
    /// majority of nodes must store before it is applied.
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

    /// Returns the digest of the module that a table would merge with (`None` without a
    /// reconciler), or an error message if the reconciler is unusable.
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

    /// Returns the module to roll back to: `digest` if given, and otherwise the previous version.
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

    /// Rejects `module` as a reconciler's current version if it is incompatible with a table that
    /// would use it.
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

    /// Validates and applies a catalog change.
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

    /// Returns the catalog entries that `change` touches, which must be replicated for it to be
    /// durable.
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
