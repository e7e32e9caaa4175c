//! The checks and warnings for a new table definition, whether it comes from the HTTP API or from a
//! config file.

use kinfold_cluster::catalog::{
    Catalog, CatalogChange, Table, TableDefinition, table_changes, table_spec,
};

use crate::dry_run::Coverage;
use crate::{AdminError, CatalogAdmin, cluster_events};

impl CatalogAdmin {
    /// Checks a [`CatalogChange::SetTable`] before it is published, and returns the warnings for the
    /// operator and the extent of the check on stored items. The caller holds
    /// [`CatalogAdmin::table_edit_lock`].
    ///
    /// # Errors
    ///
    /// Fails if the definition is invalid for this table or cluster. Unless the change is confirmed, also
    /// fails if it would alter, invalidate or hide stored items. A counterexample of the law check shows
    /// keys and values only with `may_quote_items`.
    pub async fn check_table_change(
        &self,
        change: &CatalogChange,
        is_confirmed: bool,
        may_quote_items: bool,
    ) -> Result<(Vec<String>, Coverage), AdminError> {
        let CatalogChange::SetTable { name, definition, .. } = change else {
            unreachable!("expected a SetTable change");
        };
        let table = self.cluster.tables().get(name).cloned();
        if let Some(table) = &table {
            table_changes::check_replacement(name, &table.definition, definition)?;
        }
        if table.as_ref().and_then(|table| table.definition.standby.as_ref())
            != definition.standby.as_ref()
        {
            let reason = "standby: only `kinfold replication` changes it; leave it out";
            return Err(AdminError::InvalidTable(reason.to_owned()));
        }
        check_reconciler(&self.cluster.catalog(), definition)?;
        self.preflight.check_options(change).await?;

        let mut warnings = self.definition_warnings(definition);
        warnings.extend(self.preflight.check_first_use(change, may_quote_items).await?);
        warnings.extend(ignored_stream_settings_warning(definition));
        warnings
            .extend(definition.json_schema.iter().flat_map(|schema| schema.warnings()).cloned());
        if let Some(table) = &table {
            warnings.extend(self.check_impact_on_items(table, definition, is_confirmed).await?);
            warnings.extend(quorum_overlap_warning(&table.definition, definition));
        }
        let coverage = if is_confirmed {
            Coverage::default()
        } else {
            self.preflight.check(change, name).await?
        };
        warnings.extend(coverage.warning());
        Ok((warnings, coverage))
    }

    /// Runs the checks that publishing `change` would run.
    ///
    /// # Errors
    ///
    /// Fails if the change contradicts the catalog, or a member's release does not support it.
    pub fn check_publishable(&self, change: &CatalogChange) -> Result<(), AdminError> {
        self.cluster.catalog().validate_change(change)?;
        Ok(self.cluster.machine().membership().check_members_support(change)?)
    }

    /// Checks how a table definition change affects stored items. Rejects an unconfirmed change that
    /// would make the items unreadable, and returns a warning if the replication factor changes.
    async fn check_impact_on_items(
        &self,
        table: &Table,
        definition: &TableDefinition,
        is_confirmed: bool,
    ) -> Result<Option<String>, AdminError> {
        let name = &table.name;
        let old_definition = &table.definition;
        let reconciler = |definition: &TableDefinition| {
            let name = definition.reconciler.as_deref();
            name.unwrap_or(table_spec::NO_RECONCILER).to_owned()
        };
        let becomes_unreadable = cluster_events::makes_items_unreadable(
            &self.cluster.catalog(),
            old_definition,
            definition,
        );
        if !becomes_unreadable && old_definition.n == definition.n {
            return Ok(None);
        }
        if !self.preflight.scans.may_hold_items(table.id).await {
            return Ok(None);
        }
        if becomes_unreadable && !is_confirmed {
            let (from, to) = (reconciler(old_definition), reconciler(definition));
            let detail = format!(
                "the items of {name} are stored in the format of {from}, and could not be read with \
                 {to}; nothing was changed. To change other settings only, PATCH them; to proceed \
                 anyway, add ?confirm={name}"
            );
            return Err(AdminError::ConfirmationRequired(detail));
        }
        Ok((old_definition.n != definition.n).then(|| {
            format!(
                "n goes from {} to {} while the table holds items: keep all nodes up until \
                 `kinfold cluster status` shows 0 under-replicated partitions",
                old_definition.n, definition.n
            )
        }))
    }

    /// Returns warnings about settings that are valid but probably unintended.
    fn definition_warnings(&self, definition: &TableDefinition) -> Vec<String> {
        if definition.is_strict() {
            return self.strict_table_warnings();
        }
        let view = self.cluster.view();
        let members = view.members.iter();
        let members = members.filter(|member| member.status != "removed").count();
        let n = definition.n;
        let mut warnings = Vec::new();
        if n as usize > members {
            warnings.push(format!(
                "n is {n}, but the cluster has {members} members: items have fewer replicas until \
                 more join"
            ));
        }
        if definition.reads_need_all_replicas() && members > 1 {
            let advice = match n {
                2 => "n = 3, or r = 1 and w = 2".to_owned(),
                _ => format!("r = {0} and w = {0}", n / 2 + 1),
            };
            warnings.push(format!(
                "reads need all {n} replicas of an item: while a node restarts, reads of its items \
                 fail with 503; with {advice}, they succeed"
            ));
        }
        for (operation, key, size) in [("writes", "w", definition.w), ("reads", "r", definition.r)]
        {
            let quorum_size = size.resolve(n).unwrap_or(n);
            if quorum_size as usize > members {
                warnings.push(format!(
                    "{key} needs {quorum_size} nodes, but the cluster has {members}: {operation} are \
                     rejected until more join, or until you lower n and {key}"
                ));
            }
        }
        warnings
    }

    /// Returns a warning if the cluster has too few nodes to replicate strict tables fully.
    fn strict_table_warnings(&self) -> Vec<String> {
        let (replica_count, target_count) = self.cluster.strict_replica_counts();
        let warning = match replica_count {
            _ if replica_count >= target_count => return Vec::new(),
            2 => {
                "the cluster has two nodes, and strict tables need both of them: while one is down, \
                 none can be used, until a third one joins"
            }
            _ => {
                "the cluster has fewer nodes than replicas, so items are under-replicated until more \
                 nodes join"
            }
        };
        vec![warning.to_owned()]
    }
}

/// Returns a warning if `n`, `r` or `w` changes, and a read's replicas may then miss those of a write.
fn quorum_overlap_warning(old: &TableDefinition, new: &TableDefinition) -> Option<String> {
    let sizes = |table: &TableDefinition| {
        Some((table.n, table.r.resolve(table.n)?, table.w.resolve(table.n)?))
    };
    let (n, r, w) = sizes(new).filter(|_| !new.is_strict() && sizes(old) != sizes(new))?;
    (r + w <= n).then(|| {
        format!(
            "r = {r} and w = {w} with n = {n}: a read can miss an acknowledged write; to prevent \
             that, make r + w greater than n"
        )
    })
}

/// Returns a warning if the table has shard settings that its DynamoDB stream cannot follow.
fn ignored_stream_settings_warning(definition: &TableDefinition) -> Option<String> {
    let stream = definition.schema.as_ref()?.stream.as_ref()?;
    let has_settings = definition.stream_shards.is_some() || definition.stream_rollover.is_some();
    (has_settings && stream.is_on && !stream.has_log).then(|| {
        "the stream ignores stream_shards and stream_rollover, because it was enabled before release \
         0.5. They apply to the table's next stream; to switch without losing a record, see \
         \"Converting an older stream\" in CHANGELOG.md"
            .to_owned()
    })
}

/// Checks that the table's reconciler exists, and can work for the table.
fn check_reconciler(catalog: &Catalog, definition: &TableDefinition) -> Result<(), AdminError> {
    let Some(reconciler) = &definition.reconciler else {
        return Ok(());
    };
    let reconciler_definition = catalog.reconciler(reconciler).ok_or_else(|| {
        AdminError::InvalidTable(format!(
            "reconciler is {reconciler:?}, which has not been uploaded; GET /v1/reconcilers \
             lists them"
        ))
    })?;
    let digest = definition.reconciler_digest.unwrap_or(reconciler_definition.current);
    match reconciler_definition.module(digest) {
        None if definition.reconciler_digest.is_some() => Err(AdminError::InvalidTable(format!(
            "reconciler_digest is {digest}, which {reconciler:?} never had"
        ))),
        Some(module) => match module.incompatibility_with_advice(reconciler, definition) {
            None => Ok(()),
            Some((reason, advice)) => {
                Err(AdminError::InvalidTable(format!("reconciler: {reason}; {advice}")))
            }
        },
        None => Ok(()),
    }
}
