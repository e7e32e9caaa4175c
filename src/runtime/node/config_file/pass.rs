//! One attempt to apply each section of the config file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::{
    Catalog, CatalogChange, CatalogChangeError, ModuleInfo, TableDefinition,
};
use kinfold_cluster::config_file::{
    AppliedFile, ConfigReport, SectionName, TablePlan, plan_table, preferred_creator,
};

use super::status::{Unapplied, UnappliedSections};
use super::{ConfigFile, ConfigModule, ConfigTarget};
use crate::admin::FIRST_USE_TIMEOUT_MS;

use crate::{AdminError, MissingNodes, UploadCheck, cluster_events};

/// Time for a majority of nodes to fetch and compile a module.
const MODULE_TIMEOUT_MS: u64 = 30_000;
/// Time for a table change. The first strict table waits until all nodes have bootstrapped Raft.
const TABLE_TIMEOUT_MS: u64 = 10_000;
/// Maximum number of tables created in one change, which holds the state machine meanwhile.
const MAX_BATCH_TABLES: usize = 128;
/// Time for a live peer to report what its config file declares.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of the expensive checks on one version of the file, which later passes reuse.
#[derive(Default)]
pub(super) struct CheckResults {
    modules: BTreeMap<Arc<str>, Result<ModuleInfo, Unapplied>>,
    /// Each table's latest checked change, and its rejection if there was one.
    tables: BTreeMap<Arc<str>, (CatalogChange, Option<Unapplied>)>,
}

/// A pass in progress.
pub(super) struct Pass<'p> {
    node: &'p ConfigTarget,
    file: &'p ConfigFile,
    checks: &'p mut CheckResults,
    /// The members' reports, once a section has needed them.
    reports: Option<(BTreeMap<Arc<str>, ConfigReport>, MissingNodes)>,
    /// The first failure to reach a quorum. The remaining tables do not each wait for the timeout.
    quorum_failure: Option<Unapplied>,
    unapplied: UnappliedSections,
}

impl<'p> Pass<'p> {
    pub fn new(node: &'p ConfigTarget, file: &'p ConfigFile, checks: &'p mut CheckResults) -> Self {
        let unapplied = UnappliedSections::new();
        Pass { node, file, checks, reports: None, quorum_failure: None, unapplied }
    }

    /// Applies what it can, records that in `applied`, and returns the other sections.
    pub async fn run(mut self, applied: &mut AppliedFile) -> UnappliedSections {
        for module in &self.file.modules {
            if let Err(cause) = self.apply_module(module).await {
                self.unapplied.insert(SectionName::Module(module.name.clone()), cause);
            }
        }

        // Strict tables come last, because the first of them waits for every node to bootstrap Raft.
        for is_strict in [false, true] {
            self.apply_tables(is_strict, applied).await;
        }
        for name in applied.retain(&self.file.tables) {
            if self.node.cluster.catalog().table(&name).is_some() {
                tracing::warn!(
                    file = self.file.path,
                    "the config file no longer has the table {name}, which keeps its settings; to \
                     reset them, add an empty [tables.{name}] section"
                );
            }
        }

        // If another node has created the tables, load their modules before this node reports ready.
        let digests = self.node.cluster.catalog().module_digests();
        if let Err(error) = self.node.modules.load_built_ins(&digests).await {
            tracing::warn!(%error, "failed to load a built-in module");
        }
        self.unapplied
    }

    /// Uploads a module if the cluster has never had one of its name.
    async fn apply_module(&mut self, module: &ConfigModule) -> Result<(), Unapplied> {
        let ConfigModule { name, path, bytes, digest } = module.clone();
        let (node, catalog) = (self.node, self.node.cluster.catalog());
        let failed = |error| classify(node, &error);
        if catalog.reconciler(&name).is_some() || catalog.is_reconciler_deleted(&name) {
            // If another node has uploaded the same file, load it before this node reports ready.
            if catalog.module_digests().contains(&digest)
                && !node.cluster.machine().is_module_loaded(digest)
            {
                node.modules.install(digest, bytes).await.map_err(failed)?;
            }
            return Ok(());
        }

        let checked = self.checks.modules.get(&name).cloned().transpose()?;
        self.check_may_initialize(SectionName::Module(name.clone())).await?;
        let result = match checked {
            // The node unloads a module that stays out of the catalog, so load it again.
            Some(module) => node.modules.install(digest, bytes).await.map(|()| module),
            None => node
                .modules
                .validate_and_install(digest, bytes, UploadCheck::default())
                .await
                .map(|upload| upload.info),
        };
        let result = result.map_err(failed);
        if matches!(result, Ok(_) | Err(Unapplied::Rejected(_))) {
            self.checks.modules.insert(name.clone(), result.clone());
        }
        let change = CatalogChange::InitReconciler { name: name.clone(), module: result? };
        if node
            .admin
            .publish_as_member(change, MODULE_TIMEOUT_MS)
            .await
            .map_err(failed)?
            .was_created
        {
            tracing::info!(path = %path.display(), "the config file uploaded {digest} as reconciler {name}");
        }
        Ok(())
    }

    /// Creates or edits the tables of one type whose sections request that.
    async fn apply_tables(&mut self, is_strict: bool, applied: &mut AppliedFile) {
        let (node, sections) = (self.node, &self.file.tables);
        let (mut results, mut batch) = (BTreeMap::new(), Vec::new());
        for (name, _) in
            sections.iter().filter(|(_, section)| section.definition().is_strict() == is_strict)
        {
            // New tables that need no name reservation are created together.
            let is_batched = !is_strict
                && node.cluster.catalog().table(name).is_none()
                && !node.cluster.has_strict_groups();
            let result = match self.next_change(name, applied).await {
                Ok(Some(change)) if is_batched => {
                    self.check_table(&change).await.map(|()| batch.push(change))
                }
                Ok(Some(change)) => self.change_table(change).await,
                result => result.map(drop),
            };
            results.insert(name.clone(), result);
        }
        for changes in batch.chunks(MAX_BATCH_TABLES) {
            let result = self.publish(CatalogChange::SetTables(changes.to_vec())).await;
            results
                .extend(changes.iter().map(|change| (table_of(change).0.clone(), result.clone())));
        }

        // Plan again, because a change does nothing if the table has changed in the meantime.
        for (name, result) in results {
            let cause = match (self.plan(&name, applied), result) {
                (Ok(TablePlan::Done(section)), _) => {
                    applied.update(&name, section);
                    continue;
                }
                (_, Err(cause)) => cause,
                (_, Ok(())) => Unapplied::Waiting("the table was changed concurrently".to_owned()),
            };
            self.unapplied.insert(SectionName::Table(name), cause);
        }
    }

    fn plan(&self, name: &Arc<str>, applied: &AppliedFile) -> Result<TablePlan, Unapplied> {
        plan_table(name, &self.file.tables[name], applied, &self.node.cluster.catalog())
            .map_err(|error| Unapplied::Rejected(error.to_string()))
    }

    /// Returns the change that this node may make to a table now, or `None` if none is needed.
    async fn next_change(
        &mut self,
        name: &Arc<str>,
        applied: &AppliedFile,
    ) -> Result<Option<CatalogChange>, Unapplied> {
        let (change, permission) = match self.plan(name, applied)? {
            TablePlan::Done(_) => return Ok(None),
            TablePlan::Initialize(change) => {
                (change, self.check_may_initialize(SectionName::Table(name.clone())).await)
            }
            TablePlan::Edit(change) => (change, self.check_catalog_current(false)),
        };
        // A waiting node repeats its pass often, so it skips the slower checks.
        if !matches!(permission, Err(Unapplied::Waiting(_))) {
            self.check_prerequisites(&change)?;
        }
        permission.map(|()| Some(*change))
    }

    /// Fails if a table's change was rejected before, or needs an upload or an upgrade first.
    fn check_prerequisites(&self, change: &CatalogChange) -> Result<(), Unapplied> {
        let (name, definition) = table_of(change);
        if let Some((checked, Some(rejection))) = self.checks.tables.get(name)
            && checked == change
        {
            return Err(rejection.clone());
        }
        let catalog = self.node.cluster.catalog();
        if let Some(module) =
            definition.module_names().find(|name| catalog.reconciler(name).is_none())
        {
            let reason = format!(
                "it is waiting for the module {module}, which is not uploaded yet; `kinfold \
                 reconciler push FILE --name {module}` uploads it"
            );
            return Err(match self.unapplied.get(&SectionName::Module(module.clone())) {
                Some(cause @ Unapplied::Waiting(_)) => cause.clone(),
                _ => Unapplied::Blocked(reason),
            });
        }
        let blocked = |error: CatalogChangeError| Unapplied::Blocked(error.to_string());
        catalog.validate_change(change).map_err(blocked)?;
        self.node.cluster.machine().membership().check_members_support(change).map_err(blocked)
    }

    /// Fails unless the node has compared catalogs with enough peers to know each acknowledged
    /// change. A wiped node has lost its own copy, so it is sure only after comparing with all.
    fn check_catalog_current(&self, may_be_wiped: bool) -> Result<(), Unapplied> {
        let has_quorum = self.node.cluster.check_catalog_compared().is_ok();
        let machine = self.node.cluster.machine();
        let membership = machine.membership();
        let needs_all = may_be_wiped
            && !membership.has_bootstrapped()
            && !membership.is_up_and_fully_synced(membership.local_member().node);
        let peers: Vec<_> = membership.unconfirmed_peers().collect();
        if has_quorum && (!needs_all || peers.is_empty()) {
            return Ok(());
        }
        let names: Vec<&str> = peers.iter().map(|peer| &*peer.name).collect();
        let reason = format!("this node has yet to compare its tables with {}", names.join(", "));
        if peers.is_empty() || peers.iter().any(|peer| membership.is_up(peer.node)) {
            Err(Unapplied::Waiting(reason))
        } else {
            Err(Unapplied::Blocked(format!("{reason}; start or remove the nodes that are down")))
        }
    }

    /// Fails unless this node is the one that creates a table or module from its unedited file.
    async fn check_may_initialize(&mut self, section: SectionName) -> Result<(), Unapplied> {
        let node = self.node;
        self.check_catalog_current(true)?;
        let (reports, missing) = match &mut self.reports {
            Some(reports) => reports,
            unknown => unknown.insert(node.diagnostics.config_reports(REPORT_TIMEOUT).await),
        };
        let machine = node.cluster.machine();
        let membership = machine.membership();
        let bootstrap_node =
            membership.origin().and_then(|origin| membership.member(origin.bootstrap_node));
        let bootstrap_node = bootstrap_node.map(|member| &*member.name);
        if bootstrap_node == Some(node.cluster.name()) {
            return Ok(());
        }
        let mut live_members = membership.members().filter(|member| membership.is_up(member.node));
        if let Some(peer) = live_members.find(|peer| missing.unreachable.contains(&peer.name)) {
            return Err(Unapplied::Waiting(format!("node {} has not responded", peer.name)));
        }

        let creator = preferred_creator(&section, reports, bootstrap_node);
        let Some(creator) = creator.filter(|creator| **creator != node.cluster.name) else {
            return Ok(());
        };
        let reason = format!("node {creator} creates it from its own config file; see its log");
        if reports[creator].is_initializing {
            Err(Unapplied::Waiting(reason))
        } else if is_in_catalog(membership.catalog(), &section) {
            // The creator has finished since this change was planned.
            Err(Unapplied::Waiting(reason))
        } else {
            Err(Unapplied::Blocked(reason))
        }
    }

    /// Checks and publishes a table's change, as an unconfirmed request to the API would.
    async fn change_table(&mut self, change: CatalogChange) -> Result<(), Unapplied> {
        let (node, name) = (self.node, table_of(&change).0.clone());
        let _guard = node.admin.table_edit_lock().lock_owned().await;
        let is_read_only =
            || node.cluster.catalog().table(&name).is_some_and(|table| table.read_only);
        let enables_writes = is_read_only() && !table_of(&change).1.read_only;
        self.check_table(&change).await?;
        self.publish(change).await?;
        if enables_writes && !is_read_only() {
            (node.on_writable)(name).await;
        }
        Ok(())
    }

    /// Runs the API's checks on a table's change. If it passes, logs it with its warnings.
    async fn check_table(&mut self, change: &CatalogChange) -> Result<(), Unapplied> {
        let (node, file) = (self.node, &self.file.path);
        let (name, definition) = table_of(change);
        let catalog = node.cluster.catalog();
        let result = node.admin.check_table_change(change, false, false).await;
        let result = result.map_err(|error| match unconfirmed_impact(&error) {
            Some(impact) => Unapplied::Rejected(format!(
                "{impact}; undo the edit, or force it with `kinfold config apply {file} --confirm {name}`"
            )),
            None if matches!(error, AdminError::LawViolated { .. }) => Unapplied::Rejected(format!(
                "{error}, as in `kinfold config apply {file}`"
            )),
            None => classify(node, &error),
        });
        if let Err(rejection @ Unapplied::Rejected(_)) = &result {
            self.checks.tables.insert(name.clone(), (change.clone(), Some(rejection.clone())));
        }
        let (warnings, coverage) = result?;

        let previous = self.checks.tables.insert(name.clone(), (change.clone(), None));
        let is_retry = previous.is_some_and(|(previous, _)| previous == *change);
        if !is_retry && catalog.table(name) != Some(definition) {
            let description = cluster_events::describe_catalog_change(&catalog, change);
            tracing::info!(by = file, "the config file changes {description}");
            if !coverage.is_empty() {
                tracing::info!(file, table = %name, "{coverage}");
            }
            for warning in warnings.iter().filter(|_| !self.file.is_example) {
                tracing::warn!(file, table = %name, "{warning}");
            }
        }
        Ok(())
    }

    /// Publishes a change of tables, unless this pass has already failed to reach a quorum.
    async fn publish(&mut self, change: CatalogChange) -> Result<(), Unapplied> {
        if let Some(failure) = &self.quorum_failure {
            return Err(failure.clone());
        }
        // One change can be the first to use several built-in modules, which the peers must compile.
        let catalog = self.node.cluster.catalog();
        let (needed, in_use) = (catalog.validate_change(&change), catalog.module_digests());
        let has_new_module = needed.iter().flatten().any(|digest| !in_use.contains(digest));
        let timeout_ms = if has_new_module { FIRST_USE_TIMEOUT_MS } else { TABLE_TIMEOUT_MS };
        match self.node.admin.publish_as_member(change, timeout_ms).await {
            Ok(_) => Ok(()),
            // If another node has changed the table first, the next plan takes that into account.
            Err(error) if error.is_conflict() => Ok(()),
            Err(error) => {
                let cause = classify(self.node, &error);
                self.quorum_failure =
                    Some(cause.clone()).filter(|cause| matches!(cause, Unapplied::Deferred(_)));
                Err(cause)
            }
        }
    }
}

fn table_of(change: &CatalogChange) -> (&Arc<str>, &TableDefinition) {
    let CatalogChange::SetTable { name, definition, .. } = change else {
        unreachable!("a table's plan is a SetTable change");
    };
    (name, definition)
}

fn is_in_catalog(catalog: &Catalog, section: &SectionName) -> bool {
    match section {
        SectionName::Module(name) => catalog.reconciler(name).is_some(),
        SectionName::Table(name) => catalog.table(name).is_some(),
    }
}

/// Describes what a change would do to stored items, if it was rejected for lack of confirmation.
fn unconfirmed_impact(error: &AdminError) -> Option<&str> {
    match error {
        AdminError::BreakingChange { summary, .. } | AdminError::InvalidItems { summary, .. } => {
            Some(summary)
        }
        AdminError::ConfirmationRequired(_) => {
            Some("the items of the table could not be read any more")
        }
        _ => None,
    }
}

/// Decides whether to retry a section after an error.
fn classify(node: &ConfigTarget, error: &AdminError) -> Unapplied {
    match error {
        AdminError::InvalidTable(_)
        | AdminError::InvalidModule(_)
        | AdminError::LawViolated { .. } => Unapplied::Rejected(error.to_string()),
        AdminError::Catalog(_) => Unapplied::Blocked(error.to_string()),
        // A new cluster is briefly not ready when more nodes join.
        _ if node.cluster.machine().readiness().is_err() => Unapplied::Waiting(error.to_string()),
        _ => Unapplied::Deferred(error.to_string()),
    }
}
