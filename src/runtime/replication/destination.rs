//! Validates, creates, replaces and updates the tables of a replication, with their modules.
//!
//! Guarantees: the module version that another table uses is never replaced.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{CatalogChange, Digest, QuorumSize, Table, TableDefinition};
use kinfold_node::{AdminError, Node, UploadOptions, cluster_events};

use super::description::{ModuleDescription, TableDescription};
use super::setup::Requester;
use super::source::{Source, SourceTable};
use super::{CHANGE_TIMEOUT_MS, Error, invalid, settings, standby};

/// The validated changes that prepare one destination table.
pub struct TablePlan {
    pub name: String,
    existing: Option<Arc<Table>>,
    /// The table to drop first.
    replaced: Option<Arc<Table>>,
    /// The table's definition before it becomes a standby.
    definition: TableDefinition,
    /// The digest of the source's module, if the table gets that module.
    digest: Option<Digest>,
    /// The modules that this cluster lacks, with their names.
    uploads: Vec<(Arc<str>, Bytes, UploadOptions)>,
}

impl TablePlan {
    /// Checks that the table can be replicated, and downloads its modules. Changes nothing.
    pub async fn new(
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        name: &str,
        source: &TableDescription,
    ) -> Result<Self, Error> {
        let Some(table) = node.tables().get(name).cloned() else {
            let plan = TablePlan::replace(node, requester, client, name, source).await?;
            return Ok(TablePlan { replaced: None, ..plan });
        };
        check_source(name, &source.definition)?;
        check_existing(&table, source)?;
        check_empty_if_strict(node, &table).await?;
        Ok(TablePlan::without_modules(name, table.definition.clone(), Some(table)))
    }

    /// Like [`Self::new`], but plans a new table. It keeps the N/R/W and rate limits of an old one.
    pub async fn replace(
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        name: &str,
        source: &TableDescription,
    ) -> Result<Self, Error> {
        check_source(name, &source.definition)?;
        let mut plan = TablePlan::without_modules(name, new_definition(node, source), None);
        plan.replaced = node.tables().get(name).cloned();
        if let Some(old) = plan
            .replaced
            .as_ref()
            .filter(|old| old.definition.consistency == source.definition.consistency)
        {
            let TableDefinition { n, r, w, strict, limits, .. } = old.definition;
            plan.definition = TableDefinition { n, r, w, strict, limits, ..plan.definition };
        }
        plan.add_reconciler(node, requester, client, source).await?;
        plan.add_validator(node, requester, client, source).await?;
        Ok(plan)
    }

    /// Plans to give a replicated table the source's settings and modules. Changes nothing.
    pub async fn copy_settings(
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        table: &Arc<Table>,
        source: &TableDescription,
    ) -> Result<Self, Error> {
        let definition =
            settings::copy(&table.definition, &source.definition, node.cluster.cluster_time_us());
        let mut plan = TablePlan::without_modules(&table.name, definition, Some(table.clone()));
        if source.module_difference(table).is_some() {
            plan.add_reconciler(node, requester, client, source).await?;
        }
        if source.has_other_validator(table) {
            plan.add_validator(node, requester, client, source).await?;
        }
        Ok(plan)
    }

    fn without_modules(
        name: &str,
        definition: TableDefinition,
        existing: Option<Arc<Table>>,
    ) -> Self {
        TablePlan {
            name: name.to_owned(),
            existing,
            replaced: None,
            definition,
            digest: None,
            uploads: Vec::new(),
        }
    }

    /// Returns whether [`Self::apply`] drops a table.
    pub fn drops_table(&self) -> bool {
        self.replaced.is_some()
    }

    async fn add_reconciler(
        &mut self,
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        source: &TableDescription,
    ) -> Result<(), Error> {
        self.definition.reconciler = source.definition.reconciler.clone();
        self.definition.reconciler_digest = source.definition.reconciler_digest;
        self.definition.reconciler_options = source.definition.reconciler_options.clone();
        if let Some(name) = &source.definition.reconciler {
            let module = source.module.as_ref();
            self.digest =
                Some(self.add_module(node, requester, client, name, module, false).await?);
        }
        Ok(())
    }

    async fn add_validator(
        &mut self,
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        source: &TableDescription,
    ) -> Result<(), Error> {
        self.definition.validator = source.definition.validator.clone();
        let Some(name) = &source.definition.validator else { return Ok(()) };
        // A table cannot pin a version of its validator.
        let catalog = node.catalog();
        let is_only_user =
            catalog.tables_using(name).map(|table| &**table).eq([self.name.as_str()]);
        let module = source.validator.as_ref();
        let digest = self.add_module(node, requester, client, name, module, is_only_user).await?;
        if !is_only_user && catalog.reconciler(name).is_some_and(|module| module.current != digest)
        {
            return Err(invalid(format_args!(
                "this cluster has another version of the validator {name}; upload the source's \
                 version ({digest}) first"
            )));
        }
        Ok(())
    }

    /// Downloads a module unless this cluster has it under `name`. Returns its digest.
    async fn add_module(
        &mut self,
        node: &Node,
        requester: &dyn Requester,
        client: &dyn Source,
        name: &Arc<str>,
        module: Option<&ModuleDescription>,
        must_be_current: bool,
    ) -> Result<Digest, Error> {
        let module = module.ok_or_else(|| {
            invalid(format_args!(
                "the module {name} was deleted at the source; upload it there again"
            ))
        })?;
        let digest: Digest = module.digest.parse().map_err(invalid)?;
        let catalog = node.catalog();
        if catalog.reconciler(name).is_some_and(|versions| {
            versions.current == digest || !must_be_current && versions.module(digest).is_some()
        }) {
            return Ok(digest);
        }
        // Other tables may fall back to the new version, so require the rights for an upload.
        if let Some(table) = catalog.tables_using(name).find(|table| !requester.may_define(table)) {
            return Err(Error::MayNotDefine(table.clone()));
        }
        let bytes =
            client.module(&SourceTable::named(&self.name), digest).await.map_err(invalid)?;
        if Digest::of(&bytes) != digest {
            return Err(invalid(format_args!(
                "the source's module {name} does not match its digest"
            )));
        }
        let options = UploadOptions {
            accept_unlawful: module.is_unlawful,
            may_quote_items: false,
            is_confirmed: true,
            keep_current_version: !must_be_current,
        };
        self.uploads.push((name.clone(), bytes, options));
        Ok(digest)
    }

    /// Validates and stores the downloaded modules.
    pub async fn install_modules(&self, node: &Node) -> Result<(), Error> {
        for (name, bytes, options) in &self.uploads {
            let result =
                node.admin.add_reconciler(name, bytes.clone(), *options, CHANGE_TIMEOUT_MS).await;
            result.map_err(|error| match error {
                AdminError::InvalidModule(_) | AdminError::LawViolated { .. } => {
                    invalid(format_args!(
                        "table {}: the source's module {name} was rejected: {error}",
                        self.name
                    ))
                }
                error => error.into(),
            })?;
        }
        Ok(())
    }

    /// Returns the definition. Pins the source's module version if another one is current here.
    fn pinned_definition(&self, node: &Node) -> TableDefinition {
        let (mut definition, catalog) = (self.definition.clone(), node.catalog());
        let versions = definition.reconciler.as_ref().and_then(|name| catalog.reconciler(name));
        if self.digest.is_some() && self.digest != versions.map(|versions| versions.current) {
            definition.reconciler_digest = self.digest;
        }
        definition
    }

    /// Creates the table if it is missing, and makes a strict table a standby of `replication`.
    /// Returns the table's generation.
    pub async fn apply(
        &self,
        node: &Node,
        requester: &dyn Requester,
        replication: &str,
    ) -> Result<u64, Error> {
        if let Some(table) = &self.replaced {
            check_unchanged(node, table)?;
            publish(node, requester, CatalogChange::DeleteTable { name: table.name.clone() })
                .await?;
        }
        let mut definition = self.pinned_definition(node);
        if definition.is_strict() {
            definition = standby::destination_definition(definition, replication);
        }
        let base = self.existing.as_ref().map(|table| &table.definition);
        if base != Some(&definition) {
            self.publish(node, requester, base, definition).await?;
        }
        // A client may have written an item before the table became read-only.
        if let Some(table) = &self.existing {
            check_empty_if_strict(node, table).await?;
        }
        Ok(node.catalog().generation(&self.name))
    }

    /// Applies a plan of [`Self::copy_settings`].
    pub async fn apply_settings(
        &self,
        node: &Node,
        requester: &dyn Requester,
    ) -> Result<(), Error> {
        let (table, definition) =
            (self.existing.as_ref().expect("a table"), self.pinned_definition(node));
        check_unchanged(node, table)?;
        if cluster_events::makes_items_unreadable(&node.catalog(), &table.definition, &definition) {
            return Err(invalid(
                "the source's reconciler cannot read the items that are stored here; replace them \
                 with `kinfold replication resync`",
            ));
        }
        self.publish(node, requester, Some(&table.definition), definition).await
    }

    /// Makes a strict table writable again after the replication could not be stored.
    pub async fn revert_standby(&self, node: &Node, requester: &dyn Requester) {
        let (catalog, definition) = (node.catalog(), self.pinned_definition(node));
        if let Some(current) =
            catalog.table(&self.name).filter(|table| table.is_strict() && table.read_only)
        {
            // A failure is logged. The table is empty, so it can be deleted or added again.
            let _logged = self.publish(node, requester, Some(current), definition).await;
        }
    }

    async fn publish(
        &self,
        node: &Node,
        requester: &dyn Requester,
        base: Option<&TableDefinition>,
        definition: TableDefinition,
    ) -> Result<(), Error> {
        let (name, base) = (self.name.as_str().into(), base.cloned().map(Box::new));
        publish(
            node,
            requester,
            CatalogChange::SetTable { name, definition, base, file_edit: None },
        )
        .await
    }
}

async fn publish(
    node: &Node,
    requester: &dyn Requester,
    change: CatalogChange,
) -> Result<(), Error> {
    let description = cluster_events::describe_catalog_change(&node.catalog(), &change);
    let result = node.admin.publish_catalog_change(change, CHANGE_TIMEOUT_MS).await;
    requester.log_change(node, &description, &result);
    Ok(result.map(drop)?)
}

/// Rejects a plan that was made for an earlier state of the table.
fn check_unchanged(node: &Node, table: &Table) -> Result<(), AdminError> {
    match node.tables().get(&table.name) {
        Some(current) if current.id == table.id && current.definition == table.definition => Ok(()),
        _ => Err(AdminError::Busy("the table was changed concurrently; retry the request")),
    }
}

/// Rejects a source table whose changes cannot be followed.
fn check_source(name: &str, source: &TableDefinition) -> Result<(), Error> {
    if source.restoring.is_some() {
        return Err(invalid("the source table is being restored; retry when that has finished"));
    }
    let (setting, retention) =
        if source.is_strict() { ("history", source.history) } else { ("changes", source.changes) };
    retention.map(drop).ok_or_else(|| {
        invalid(format_args!("the source table keeps no {setting}; run `kinfold table set {name} --{setting} 1d` at the source"))
    })
}

/// Rejects an existing table that cannot store the source's items.
fn check_existing(table: &Table, description: &TableDescription) -> Result<(), Error> {
    let (local, source) = (&table.definition, &description.definition);
    let keys =
        |table: &TableDefinition| table.schema.as_ref().map(|schema| schema.shape.keys.clone());
    let differences = [
        ("consistency", local.consistency != source.consistency),
        ("api", local.api != source.api),
        ("sort_keys", local.sort_keys != source.sort_keys),
        ("the key schema", keys(local) != keys(source)),
    ];
    if let Some((setting, _)) = differences.iter().find(|(_, differs)| *differs) {
        return Err(invalid(format_args!(
            "{setting} differs from the source and cannot be changed; delete the table here, so \
             that the replication creates it"
        )));
    }
    if local.is_strict() && local.reconciler.is_some() != source.reconciler.is_some() {
        return Err(invalid(
            "only one side has a reconciler; delete the table here, so that the replication \
             creates it",
        ));
    }
    if local.restoring.is_some() {
        return Err(invalid(
            "the table is being restored, but a destination must not be seeded from a backup",
        ));
    }
    match description.limit_difference(local).filter(|_| !local.is_strict()) {
        Some(difference) => {
            Err(invalid(format_args!("{difference}; change it with `kinfold table set`")))
        }
        None => Ok(()),
    }
}

async fn check_empty_if_strict(node: &Node, table: &Table) -> Result<(), Error> {
    if table.definition.is_strict() && node.scans.may_hold_items(table.id).await {
        return Err(invalid(format_args!(
            "a strict table must be empty to become a standby, but {} has items or could not be \
             scanned; delete it first",
            table.name
        )));
    }
    Ok(())
}

/// Returns the least `n` that an eventual table should have here. That is the default if this cluster
/// is large enough, unless the source has chosen less than its own size allows.
pub fn suitable_n(node: &Node, source: &TableDescription) -> u32 {
    let n = TableDefinition::default().n.min(node.cluster.member_count());
    if source.nodes > Some(source.definition.n) { n.min(source.definition.n) } else { n }
}

/// Adapts the source's definition to this cluster.
fn new_definition(node: &Node, source: &TableDescription) -> TableDefinition {
    let mut definition =
        TableDefinition { moved_to: None, read_only: false, ..source.definition.clone() };
    let now_us = node.cluster.cluster_time_us();
    definition.restart_stream(now_us);
    if let Some(schema) = &mut definition.schema {
        Arc::make_mut(schema).created_us = now_us;
    }
    // As in a restore, reduce the replication factor if this cluster could not reach the quorums.
    let node_count = node.cluster.member_count();
    let TableDefinition { n, r, w, .. } = definition;
    if !definition.is_strict() && r.resolve(n).max(w.resolve(n)) > Some(node_count) {
        let fit =
            |quorum: QuorumSize| quorum.resolve(node_count).map_or(QuorumSize::Quorum, |_| quorum);
        (definition.n, definition.r, definition.w) = (node_count, fit(r), fit(w));
    } else if !definition.is_strict() && source.nodes.is_some() && n < suitable_n(node, source) {
        let TableDefinition { r, w, .. } = TableDefinition::default();
        (definition.n, definition.r, definition.w) = (suitable_n(node, source), r, w);
    }
    definition
}
