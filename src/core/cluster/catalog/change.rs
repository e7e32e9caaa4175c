//! Validates and applies the catalog changes that operators request.
//!
//! Guarantees: a rejected change has no effect. A change to the current state succeeds as a no-op,
//! so a client that missed the response can retry.
//!
//! A change is validated against one catalog. The publisher first merges those of a majority into it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::file_edits::DECLARED_VERSION_BIT;
use super::history::DeployAction;
use super::{Catalog, Digest, MAX_RECONCILERS, MAX_TABLES, ModuleInfo, TableDefinition};
use super::{FileEdit, HoldAction, LawCheckResult, MAX_MODULE_VERSIONS};
use super::{MAX_KEYS, MAX_REVOKED_KEYS};
use crate::access::{AccessKey, KeyId};
use crate::format::{NEWEST, release_name};

/// A catalog change requested by an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(clippy::large_enum_variant, reason = "changes are rare, and are not collected")]
pub enum CatalogChange {
    /// Creates or updates a table.
    SetTable {
        name: Arc<str>,
        definition: TableDefinition,
        /// The definition from which the new one was computed, or `None` to create the table. See
        /// [`Catalog::check_base`].
        base: Option<Box<TableDefinition>>,
        /// Set if the change comes from a config file.
        file_edit: Option<Box<FileEdit>>,
    },
    /// Applies several [`Self::SetTable`] changes, or none. Publishing them one by one would store
    /// the whole catalog for each.
    SetTables(Vec<CatalogChange>),
    /// Changes the history holds of these tables.
    HoldHistories { tables: Vec<Arc<str>>, action: HoldAction },
    /// Drops a table.
    DeleteTable { name: Arc<str> },
    /// Makes a module the current version of a reconciler.
    SetReconciler { name: Arc<str>, module: ModuleInfo },
    /// Adds a module version that tables can pin, without making it current. Creates the reconciler
    /// if it does not exist.
    AddModule { name: Arc<str>, module: ModuleInfo },
    /// Creates a reconciler from a config file. Does nothing if it exists or was deleted, and loses
    /// to a concurrent upload by an operator.
    InitReconciler { name: Arc<str>, module: ModuleInfo },
    /// Rolls a reconciler back to the version `digest`, or to the previous version if `digest` is
    /// `None`.
    RollBack { name: Arc<str>, digest: Option<Digest> },
    /// Deletes a reconciler.
    DeleteReconciler { name: Arc<str> },
    /// Creates or updates an access key.
    SetKey {
        id: KeyId,
        key: Box<AccessKey>,
        /// The access key as the operator had read it before editing, or `None` to create the
        /// access key.
        base: Option<Box<AccessKey>>,
    },
    /// Revokes access keys permanently.
    RevokeKeys {
        ids: BTreeSet<KeyId>,
        /// Whether child access keys, created with the revoked access keys, stay valid.
        keeps_children: bool,
    },
}

/// The time and node of a catalog change, for the reconciler history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeOrigin {
    pub at_us: u64,
    /// Name of the node that accepted the change.
    pub node_name: Arc<str>,
}

/// The result of applying a catalog change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeOutcome {
    /// Whether the change created the table, reconciler or access key.
    pub was_created: bool,
    /// False if the change was a no-op.
    pub was_changed: bool,
    /// For a reconciler change, the digest of the module that was current before the change.
    pub previous_digest: Option<Digest>,
    pub current_digest: Option<Digest>,
    /// For an access key change, the names of the members that have not acknowledged it.
    pub unconfirmed_nodes: Vec<Arc<str>>,
}

/// The reason why a catalog change was rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CatalogChangeError {
    #[error("{0}")]
    InvalidTable(String),
    #[error("{0}")]
    InvalidModule(String),
    #[error("no table has this name")]
    NoSuchTable,
    #[error("another request has just changed the table {name}; nothing was changed, so try again")]
    Conflict { name: Arc<str> },
    #[error(
        "the table {name} has deletion protection and was not deleted; set deletion_protection to \
         false first"
    )]
    DeletionProtected { name: Arc<str> },
    #[error("no reconciler has this name or digest")]
    NoSuchReconciler,
    #[error(
        "the reconciler {name:?} has no earlier version to roll back to; upload the one you want"
    )]
    NoPreviousVersion { name: Arc<str> },
    #[error(
        "the reconciler {name:?} is used by {}; give {pronoun} another reconciler, or delete {pronoun}, first",
        format_table_list(tables),
        pronoun = pronoun_for(tables)
    )]
    ReconcilerInUse {
        name: Arc<str>,
        /// Names of the tables that use the reconciler. Never empty.
        tables: Vec<Arc<str>>,
    },
    #[error(
        "{feature} requires kinfold {} on every node, and the upgrade waits for {}: upgrade, start \
         or remove these nodes, then retry",
        release_name(NEWEST),
        nodes.join(", ")
    )]
    NodesTooOld {
        /// Human-readable name of the feature that the change uses.
        feature: Arc<str>,
        /// Names of the members that the upgrade waits for.
        nodes: Vec<Arc<str>>,
    },
    #[error(
        "the reconciler {name:?} is built in and cannot be deleted; use a rollback to undo an \
         upload under its name"
    )]
    BuiltIn { name: Arc<str> },
    #[error("no key has this id, or it was revoked")]
    NoSuchKey,
    #[error("this key id was used before; retry to generate a new one")]
    KeyExists,
    #[error(
        "there are {MAX_KEYS} keys, or {MAX_REVOKED_KEYS} that were revoked: revoke those that \
         expired, and let keys expire instead of revoking them"
    )]
    TooManyKeys,
}

/// Maximum number of tables named in an error message. The rest are only counted.
const MAX_TABLES_IN_ERROR: usize = 8;
/// Maximum number of reconcilers named in an error message: enough for the built-in ones and a few
/// more.
const MAX_RECONCILERS_IN_ERROR: usize = 16;

fn format_table_list(tables: &[Arc<str>]) -> String {
    let names: Vec<&str> = tables.iter().take(MAX_TABLES_IN_ERROR).map(AsRef::as_ref).collect();
    let noun = if tables.len() == 1 { "table" } else { "tables" };
    let omitted_tables = match tables.len().saturating_sub(MAX_TABLES_IN_ERROR) {
        0 => String::new(),
        omitted_tables => format!(" and {omitted_tables} more"),
    };
    format!("the {noun} {}{omitted_tables}", names.join(", "))
}

fn pronoun_for(tables: &[Arc<str>]) -> &'static str {
    if tables.len() == 1 { "it" } else { "them" }
}

fn too_many_versions_error(name: &str) -> CatalogChangeError {
    CatalogChangeError::InvalidModule(format!(
        "{name:?} has {MAX_MODULE_VERSIONS} versions, and tables pin them all; unpin one, or \
         upload under another name"
    ))
}

impl CatalogChange {
    /// Names a feature of the change that the previous release lacks.
    pub fn new_feature(&self) -> Option<Arc<str>> {
        match self {
            CatalogChange::SetTable { definition, .. } => {
                Some(format!("the setting {:?}", definition.new_setting()?).into())
            }
            CatalogChange::SetTables(changes) => changes.iter().find_map(Self::new_feature),
            CatalogChange::HoldHistories { .. } => Some("a consistent backup".into()),
            _ => None,
        }
    }

    /// Returns whether the catalog change must reach a majority of nodes to succeed. Only creating
    /// or updating an access key succeeds without a majority.
    pub fn needs_majority(&self) -> bool {
        !matches!(self, CatalogChange::SetKey { .. })
    }

    /// Returns whether the change depends on the catalog that it is applied to. Changes of access
    /// keys merge in any order.
    pub fn needs_turn(&self) -> bool {
        !matches!(self, CatalogChange::SetKey { .. } | CatalogChange::RevokeKeys { .. })
    }

    /// Returns how long to wait for the remaining live members once the change is durable on a
    /// majority, in milliseconds.
    ///
    /// A client may use a new table or access key on another node immediately. A revocation must
    /// take effect everywhere quickly, and a short wait distinguishes slow members from partitioned
    /// ones.
    pub fn propagation_timeout_ms(&self) -> u64 {
        match self {
            CatalogChange::SetKey { .. } => 2_000,
            CatalogChange::RevokeKeys { .. } => 250,
            _ => 1_000,
        }
    }
}

impl Catalog {
    /// Rejects a change of a table that is no longer in the state from which the change was computed,
    /// unless the table has the new definition already.
    pub fn check_base(&self, change: &CatalogChange) -> Result<(), CatalogChangeError> {
        match change {
            CatalogChange::SetTables(changes) => {
                changes.iter().try_for_each(|change| self.check_base(change))
            }
            CatalogChange::SetTable { name, definition, base, file_edit } => {
                let is_unchanged = match (base, file_edit) {
                    (None, Some(edit)) => edit.planned_at == self.table_revision(name),
                    _ => self.table(name) == base.as_deref(),
                };
                if is_unchanged || self.table(name) == Some(definition) {
                    Ok(())
                } else {
                    Err(CatalogChangeError::Conflict { name: name.clone() })
                }
            }
            _ => Ok(()),
        }
    }

    /// Returns the lowest version for a change at `at_us`: its time in milliseconds. A change that
    /// timed out may be stored on an unreachable node, and must lose to later ones when that returns.
    pub(super) fn min_version_at(&self, at_us: u64) -> u64 {
        let is_upgraded = self.min_format_version >= 11;
        if is_upgraded { (at_us / 1_000).min(DECLARED_VERSION_BIT / 2) } else { 0 }
    }

    /// Checks that `change` is currently valid. Returns the digests of the modules that a majority
    /// of nodes must store before the change is applied.
    pub fn validate_change(
        &self,
        change: &CatalogChange,
    ) -> Result<Vec<Digest>, CatalogChangeError> {
        match change {
            CatalogChange::SetTable { name, definition, .. } => {
                if self.table(name).is_none() && self.tables().count() >= MAX_TABLES {
                    return Err(CatalogChangeError::InvalidTable(format!(
                        "there are {MAX_TABLES} tables already; delete one first"
                    )));
                }
                // A restore or a standby recreates a table as it was.
                if definition.restoring.is_none() && definition.standby.is_none() {
                    let current = self.table(name);
                    let result = definition
                        .indexes
                        .check_new_pointers(current.as_ref().map(|it| &it.indexes));
                    result.map_err(CatalogChangeError::InvalidTable)?;
                }
                self.check_json_schema_capacity(name, definition)?;
                let validator = self.validator_of(definition)?.map(|module| module.digest);
                let reconciler = self.check_table_reconciler(definition)?;
                Ok(reconciler.into_iter().chain(validator).collect())
            }
            CatalogChange::SetTables(changes) => {
                let mut digests = BTreeSet::new();
                for change in changes {
                    digests.extend(self.validate_change(change)?);
                }
                Ok(digests.into_iter().collect())
            }
            CatalogChange::HoldHistories { .. } => Ok(Vec::new()),
            CatalogChange::DeleteTable { name } => match self.table(name) {
                Some(table) if table.is_deletion_protected() => {
                    Err(CatalogChangeError::DeletionProtected { name: name.clone() })
                }
                Some(_) => Ok(Vec::new()),
                None => Err(CatalogChangeError::NoSuchTable),
            },
            CatalogChange::SetReconciler { name, module }
            | CatalogChange::InitReconciler { name, module }
            | CatalogChange::AddModule { name, module } => {
                let has_capacity = self.reconcilers().count() < MAX_RECONCILERS;
                if self.reconciler(name).is_none() && !has_capacity {
                    return Err(CatalogChangeError::InvalidModule(format!(
                        "there are {MAX_RECONCILERS} reconcilers already; delete one first"
                    )));
                }
                if matches!(change, CatalogChange::SetReconciler { .. })
                    || self.reconciler(name).is_none()
                {
                    self.check_module_fits_tables(name, module)?;
                }
                Ok(vec![module.digest])
            }
            CatalogChange::RollBack { name, digest } => {
                let module = self.rollback_target(name, *digest)?;
                self.check_module_fits_tables(name, module)?;
                Ok(vec![module.digest])
            }
            CatalogChange::DeleteReconciler { name } => {
                let existing_reconciler =
                    self.reconciler(name).ok_or(CatalogChangeError::NoSuchReconciler)?;
                let is_built_in = |module: &ModuleInfo| module.law_check == LawCheckResult::BuiltIn;
                if existing_reconciler.modules.iter().any(is_built_in) {
                    return Err(CatalogChangeError::BuiltIn { name: name.clone() });
                }
                let tables: Vec<Arc<str>> = self.tables_using(name).cloned().collect();
                if tables.is_empty() {
                    Ok(Vec::new())
                } else {
                    let name = name.clone();
                    Err(CatalogChangeError::ReconcilerInUse { name, tables })
                }
            }
            CatalogChange::SetKey { id, key, base } => {
                let created_by = base.is_none().then_some(key.created_by);
                self.check_set_key(*id, created_by).map(|()| Vec::new())
            }
            CatalogChange::RevokeKeys { ids, .. } => {
                if ids.iter().any(|id| self.key(*id).is_some()) {
                    Ok(Vec::new())
                } else {
                    Err(CatalogChangeError::NoSuchKey)
                }
            }
        }
    }

    /// Returns the digest of the module that a table would merge with (`None` without a
    /// reconciler), or an error if the reconciler is unusable.
    fn check_table_reconciler(
        &self,
        definition: &TableDefinition,
    ) -> Result<Option<Digest>, CatalogChangeError> {
        let Some(reconciler) = &definition.reconciler else {
            if definition.reconciler_options.is_some() {
                let reason = "reconciler_options: the table has no reconciler; name one, or remove the options";
                return Err(CatalogChangeError::InvalidTable(reason.to_owned()));
            }
            return Ok(None);
        };
        let Some(existing) = self.reconciler(reconciler) else {
            let names: Vec<&str> = self.reconcilers().map(|(name, _)| &**name).collect();
            let existing = match names.len() {
                0 => "none was uploaded yet".to_owned(),
                1..=MAX_RECONCILERS_IN_ERROR => format!("there are {}", names.join(", ")),
                count => format!("there are {count}, which GET /v1/reconcilers lists"),
            };
            return Err(CatalogChangeError::InvalidTable(format!(
                "no reconciler is named {reconciler:?}; {existing}; PUT /v1/reconcilers/{reconciler} \
                 uploads one"
            )));
        };
        let digest = definition.reconciler_digest.unwrap_or(existing.current);
        match existing.module(digest) {
            Some(module) => match module.incompatibility_with_advice(reconciler, definition) {
                None => Ok(Some(digest)),
                Some((reason, advice)) => {
                    Err(CatalogChangeError::InvalidTable(format!("reconciler: {reason}; {advice}")))
                }
            },
            None => Err(CatalogChangeError::InvalidTable(format!(
                "the reconciler {reconciler:?} does not have the digest {digest}; GET \
                 /v1/reconcilers/{reconciler} lists those it has"
            ))),
        }
    }

    /// Returns the module to roll back to: `digest` if given, and otherwise the previous version.
    fn rollback_target(
        &self,
        name: &Arc<str>,
        digest: Option<Digest>,
    ) -> Result<&ModuleInfo, CatalogChangeError> {
        let existing_reconciler =
            self.reconciler(name).ok_or(CatalogChangeError::NoSuchReconciler)?;
        let no_previous_version = || CatalogChangeError::NoPreviousVersion { name: name.clone() };
        let digest = match digest {
            Some(digest) => digest,
            None => self.previous_digest(name).ok_or_else(no_previous_version)?,
        };
        let module = existing_reconciler.module(digest);
        module.ok_or(CatalogChangeError::NoSuchReconciler)
    }

    /// Checks that `module` is compatible with every table that uses the current version of
    /// reconciler `name`.
    fn check_module_fits_tables(
        &self,
        name: &str,
        module: &ModuleInfo,
    ) -> Result<(), CatalogChangeError> {
        self.check_module_can_validate(name, module)?;
        let mut unpinned_tables = self.tables().filter(|(_, table)| {
            table.reconciler.as_deref() == Some(name) && table.reconciler_digest.is_none()
        });
        let incompatibility = unpinned_tables.find_map(|(table, definition)| {
            let (reason, _) = module.incompatibility_with_advice(name, definition)?;
            Some(format!(
                "the table {table} uses {name:?}, but this module cannot work for it: {reason}; upload \
                 it under another name"
            ))
        });
        incompatibility.map_or(Ok(()), |reason| Err(CatalogChangeError::InvalidModule(reason)))
    }

    /// Validates and applies a catalog change.
    pub fn apply(
        &mut self,
        change: &CatalogChange,
        origin: &ChangeOrigin,
    ) -> Result<ChangeOutcome, CatalogChangeError> {
        let required_modules = self.validate_change(change)?;
        let mut outcome = ChangeOutcome::default();
        match change {
            CatalogChange::SetTable { name, base: None, file_edit: Some(edit), .. }
                if edit.planned_at != self.table_revision(name) => {}
            CatalogChange::SetTable { name, definition, base, file_edit } => {
                outcome.was_created = self.table(name).is_none();
                let previous_definition = self.table(name).cloned();
                if previous_definition.as_ref() != Some(definition) || file_edit.is_some() {
                    let mut definition = definition.clone();
                    let is_being_restored =
                        self.tables.get(name).is_some_and(|table| table.is_being_restored());
                    if is_being_restored && definition.restoring.is_none() {
                        definition.restart_stream(origin.at_us);
                    }
                    self.change_table_at(name, base.as_deref(), definition, origin.at_us);
                }
                if let Some(edit) = file_edit {
                    self.record_file_edit(name, edit);
                }
                outcome.was_changed = previous_definition.as_ref() != self.table(name);
            }
            CatalogChange::SetTables(changes) => {
                let mut changed = self.clone();
                for change in changes {
                    outcome.was_changed |= changed.apply(change, origin)?.was_changed;
                }
                *self = changed;
            }
            CatalogChange::HoldHistories { tables, action } => {
                for name in tables {
                    self.change_hold(name, *action, origin.at_us);
                }
            }
            CatalogChange::DeleteTable { name } => outcome.was_changed = self.delete_table(name),
            CatalogChange::SetReconciler { name, module } => {
                outcome.previous_digest =
                    self.reconciler(name).map(|existing_reconciler| existing_reconciler.current);
                outcome.was_created = outcome.previous_digest.is_none();
                outcome.current_digest = Some(module.digest);
                outcome.was_changed = outcome.previous_digest != outcome.current_digest;
                if outcome.was_changed {
                    if !self.set_reconciler(name, module.clone()) {
                        return Err(too_many_versions_error(name));
                    }
                    self.record_deployment(
                        name,
                        origin.at_us,
                        &origin.node_name,
                        DeployAction::Uploaded,
                    );
                }
            }
            CatalogChange::AddModule { name, module } => {
                let existing_reconciler = self.reconciler(name);
                outcome.previous_digest =
                    existing_reconciler.map(|existing_reconciler| existing_reconciler.current);
                outcome.was_created = existing_reconciler.is_none();
                outcome.current_digest = outcome.previous_digest.or(Some(module.digest));
                outcome.was_changed = existing_reconciler.is_none_or(|existing_reconciler| {
                    existing_reconciler.module(module.digest).is_none()
                });
                if outcome.was_changed
                    && !self.add_module(name, module.clone(), outcome.previous_digest)
                {
                    return Err(too_many_versions_error(name));
                }
            }
            CatalogChange::InitReconciler { name, .. } if self.is_reconciler_deleted(name) => {}
            CatalogChange::InitReconciler { name, module } => {
                outcome = self.init_reconciler(name, module, origin)
            }
            CatalogChange::RollBack { name, .. } => {
                outcome.previous_digest =
                    self.reconciler(name).map(|existing_reconciler| existing_reconciler.current);
                outcome.current_digest = required_modules.first().copied();
                outcome.was_changed = outcome.previous_digest != outcome.current_digest;
                if let Some(digest) = outcome.current_digest.filter(|_| outcome.was_changed) {
                    self.roll_back_reconciler(name, digest);
                    self.record_deployment(
                        name,
                        origin.at_us,
                        &origin.node_name,
                        DeployAction::RolledBack,
                    );
                }
            }
            CatalogChange::DeleteReconciler { name } => {
                outcome.previous_digest =
                    self.reconciler(name).map(|existing_reconciler| existing_reconciler.current);
                outcome.was_changed = self.delete_reconciler(name);
                self.merge_histories(&Catalog::default());
            }
            CatalogChange::SetKey { id, key, base } => {
                outcome = self.set_key(*id, base.as_deref(), key);
            }
            CatalogChange::RevokeKeys { ids, keeps_children } => {
                outcome = self.revoke_keys(ids, *keeps_children, origin.at_us);
            }
        }
        let min_version = self.min_version_at(origin.at_us);
        if let CatalogChange::SetReconciler { name, .. }
        | CatalogChange::AddModule { name, .. }
        | CatalogChange::RollBack { name, .. } = change
            && let Some(register) = self.reconcilers.get_mut(name).filter(|_| outcome.was_changed)
        {
            register.version = register.version.max(min_version);
        }
        Ok(outcome)
    }

    /// Creates a reconciler with register version 0, unless it exists.
    fn init_reconciler(
        &mut self,
        name: &str,
        module: &ModuleInfo,
        origin: &ChangeOrigin,
    ) -> ChangeOutcome {
        let previous_digest = self.reconciler(name).map(|reconciler| reconciler.current);
        let was_created = previous_digest.is_none();
        if was_created {
            self.propose_reconciler(name, module.clone());
            self.record_deployment(name, origin.at_us, &origin.node_name, DeployAction::Uploaded);
        }
        let current_digest = previous_digest.or(Some(module.digest));
        ChangeOutcome {
            was_created,
            was_changed: was_created,
            previous_digest,
            current_digest,
            ..ChangeOutcome::default()
        }
    }

    /// Returns a partial catalog with only the entries that `change` touches, for replicating the
    /// change to other nodes.
    pub fn delta_for(&self, change: &CatalogChange) -> Catalog {
        let mut delta = Catalog::default();
        let module_names: Vec<&Arc<str>> = match change {
            CatalogChange::SetTable { name, .. } | CatalogChange::DeleteTable { name } => {
                let table = self.tables.get(name);
                delta.tables.extend(table.map(|table| (name.clone(), table.clone())));
                table
                    .and_then(|table| table.definition())
                    .into_iter()
                    .flat_map(TableDefinition::module_names)
                    .collect()
            }
            CatalogChange::SetReconciler { name, .. }
            | CatalogChange::InitReconciler { name, .. }
            | CatalogChange::AddModule { name, .. }
            | CatalogChange::RollBack { name, .. }
            | CatalogChange::DeleteReconciler { name } => vec![name],
            CatalogChange::SetTables(changes) => {
                for change in changes {
                    delta.merge(&self.delta_for(change));
                }
                return delta;
            }
            CatalogChange::HoldHistories { tables, .. } => {
                let entry = |name: &Arc<str>| Some((name.clone(), self.tables.get(name)?.clone()));
                delta.tables.extend(tables.iter().filter_map(entry));
                let definitions = tables.iter().filter_map(|name| self.table(name));
                definitions.flat_map(TableDefinition::module_names).collect()
            }
            CatalogChange::SetKey { id, .. } => return self.delta_for_keys([*id]),
            CatalogChange::RevokeKeys { ids, .. } => {
                return self.delta_for_keys(ids.iter().copied());
            }
        };
        for name in module_names {
            let register = self.reconcilers.get(name).cloned();
            let history = self.histories.get(name).cloned();
            delta.reconcilers.extend(register.map(|register| (name.clone(), register)));
            delta.histories.extend(history.map(|history| (name.clone(), history)));
        }
        delta
    }
}
