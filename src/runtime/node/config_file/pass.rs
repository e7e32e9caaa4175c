//! One attempt to apply each section of the config file.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::{
    Catalog, CatalogChange, CatalogChangeError, HIDDEN_SETTINGS_FORMAT_VERSION, ModuleInfo,
    TableDefinition,
};
use kinfold_cluster::config_file::{
    AppliedFile, AppliedSection, ConfigReport, SectionName, TablePlan, TableSection, plan_table,
    preferred_creator,
};

use super::status::{Unapplied, UnappliedSections};
use super::{ConfigFile, ConfigModule, OnWritable};
use crate::table_names::TableNameError;
use crate::{AdminError, MissingNodes, Node, UploadCheck, cluster_events, table_checks};

/// Time for a majority of nodes to fetch and compile a module.
const MODULE_TIMEOUT_MS: u64 = 30_000;
/// Time for a table change. The first strict table waits until all nodes have bootstrapped Raft.
const TABLE_TIMEOUT_MS: u64 = 10_000;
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
    node: &'p Arc<Node>,
    file: &'p ConfigFile,
    checks: &'p mut CheckResults,
    on_writable: OnWritable,
    /// The members' reports, once a section has needed them.
    reports: Option<(BTreeMap<Arc<str>, ConfigReport>, MissingNodes)>,
    /// The first failure to reach a quorum. The remaining tables do not each wait for the timeout.
    quorum_failure: Option<Unapplied>,
    unapplied: UnappliedSections,
}

impl<'p> Pass<'p> {
    pub fn new(
        node: &'p Arc<Node>,
        file: &'p ConfigFile,
        checks: &'p mut CheckResults,
        on_writable: OnWritable,
    ) -> Self {
        let unapplied = UnappliedSections::new();
        Pass { node, file, checks, on_writable, reports: None, quorum_failure: None, unapplied }
    }

    /// Applies what it can, records that in `applied`, and returns the other sections.
    pub async fn run(mut self, applied: &mut AppliedFile) -> UnappliedSections {
        for module in &self.file.modules {
            if let Err(cause) = self.apply_module(module).await {
                self.unapplied.insert(SectionName::Module(module.name.clone()), cause);
            }
        }

        // Strict tables come last, because only they must wait for missing seeds.
        let mut tables: Vec<_> = self.file.tables.iter().collect();
        tables.sort_by_key(|(_, section)| section.definition().is_strict());
        for (name, section) in tables {
            match self.apply_table(name, section, applied).await {
                Ok(section) => applied.update(name, section),
                Err(cause) => drop(self.unapplied.insert(SectionName::Table(name.clone()), cause)),
            }
        }
        applied.retain(&self.file.tables);
        self.unapplied
    }

    /// Uploads a module if the cluster has never had one of its name.
    async fn apply_module(&mut self, module: &ConfigModule) -> Result<(), Unapplied> {
        let ConfigModule { name, path, bytes, digest } = module.clone();
        let (node, catalog) = (self.node, self.node.catalog());
        let file = &self.file.path;
        let failed = |error| classify(node, file, &name, error);
        if catalog.reconciler(&name).is_some() || catalog.is_reconciler_deleted(&name) {
            // If another node has uploaded the same file, load it before this node reports ready.
            if catalog.module_digests().contains(&digest)
                && !node.machine.lock().is_module_loaded(digest)
            {
                node.install_module(digest, bytes).await.map_err(failed)?;
            }
            return Ok(());
        }

        let checked = self.checks.modules.get(&name).cloned().transpose()?;
        self.check_may_initialize(SectionName::Module(name.clone())).await?;
        let result = match checked {
            // The node unloads a module that stays out of the catalog, so load it again.
            Some(module) => node.install_module(digest, bytes).await.map(|()| module),
            None => node
                .validate_and_install(digest, bytes, UploadCheck::default())
                .await
                .map(|upload| upload.info),
        };
        let result = result.map_err(failed);
        if matches!(result, Ok(_) | Err(Unapplied::Rejected(_))) {
            self.checks.modules.insert(name.clone(), result.clone());
        }
        let change = CatalogChange::InitReconciler { name: name.clone(), module: result? };
        if node.publish_as_member(change, MODULE_TIMEOUT_MS).await.map_err(failed)?.was_created {
            tracing::info!(path = %path.display(), "the config file uploaded {digest} as reconciler {name}");
        }
        Ok(())
    }

    /// Creates or edits a table if its section requests that. Returns the section to remember.
    async fn apply_table(
        &mut self,
        name: &Arc<str>,
        section: &TableSection,
        applied: &AppliedFile,
    ) -> Result<AppliedSection, Unapplied> {
        let node = self.node;
        let plan = || {
            let logs_edits = node.all_members_support(HIDDEN_SETTINGS_FORMAT_VERSION);
            plan_table(name, section, applied, &node.catalog(), logs_edits)
                .map_err(|error| Unapplied::Rejected(error.to_string()))
        };
        let change = match plan()? {
            TablePlan::Done(section) => return Ok(section),
            TablePlan::Initialize(change) => {
                self.check_prerequisites(&change)?;
                self.check_may_initialize(SectionName::Table(name.clone())).await?;
                change
            }
            TablePlan::Edit(change) => {
                self.check_prerequisites(&change)?;
                self.check_catalog_current(false)?;
                change
            }
        };
        self.publish_table(*change).await?;
        match plan()? {
            TablePlan::Done(section) => Ok(section),
            _ => Err(Unapplied::Waiting("the table was changed concurrently".to_owned())),
        }
    }

    /// Fails if a table's change was rejected before, or needs an upload or an upgrade first.
    fn check_prerequisites(&self, change: &CatalogChange) -> Result<(), Unapplied> {
        let (name, definition) = table_of(change);
        if let Some((checked, Some(rejection))) = self.checks.tables.get(name)
            && checked == change
        {
            return Err(rejection.clone());
        }
        let catalog = self.node.catalog();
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
        self.node.machine.lock().membership().check_members_support(change).map_err(blocked)
    }

    /// Fails unless the node has compared catalogs with enough peers to know each acknowledged
    /// change. A wiped node has lost its own copy, so it is sure only after comparing with all.
    fn check_catalog_current(&self, may_be_wiped: bool) -> Result<(), Unapplied> {
        let has_quorum = self.node.check_catalog_compared().is_ok();
        let machine = self.node.machine.lock();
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
            unknown => unknown.insert(node.config_reports(REPORT_TIMEOUT).await),
        };
        let machine = node.machine.lock();
        let membership = machine.membership();
        let bootstrap_node =
            membership.origin().and_then(|origin| membership.member(origin.bootstrap_node));
        let bootstrap_node = bootstrap_node.map(|member| &*member.name);
        if bootstrap_node == Some(node.name()) {
            return Ok(());
        }
        let mut live_members = membership.members().filter(|member| membership.is_up(member.node));
        if let Some(peer) = live_members.find(|peer| missing.unreachable.contains(&peer.name)) {
            return Err(Unapplied::Waiting(format!("node {} has not responded", peer.name)));
        }

        let creator = preferred_creator(&section, reports, bootstrap_node);
        let Some(creator) = creator.filter(|creator| **creator != node.name) else { return Ok(()) };
        let reason = format!("node {creator} creates it from its own config file; see its log");
        if reports[creator].is_initializing {
            Err(Unapplied::Waiting(reason))
        } else if !membership.unresponsive_seeds().is_empty() {
            Err(Unapplied::Deferred(reason))
        } else if is_in_catalog(membership.catalog(), &section) {
            // The creator has finished since this change was planned.
            Err(Unapplied::Waiting(reason))
        } else {
            Err(Unapplied::Blocked(reason))
        }
    }

    /// Checks and publishes a table's change, as an unconfirmed request to the API would.
    async fn publish_table(&mut self, change: CatalogChange) -> Result<(), Unapplied> {
        if let Some(failure) = &self.quorum_failure {
            return Err(failure.clone());
        }
        let (node, file) = (self.node, &self.file.path);
        let (name, definition) = table_of(&change);
        let _guard = node.table_edit_lock.lock().await;
        let catalog = node.catalog();
        let warnings = table_checks::check_change(node, &change, false).await;
        let warnings = warnings.map_err(|error| classify(node, file, name, error));
        if let Err(rejection @ Unapplied::Rejected(_)) = &warnings {
            self.checks.tables.insert(name.clone(), (change.clone(), Some(rejection.clone())));
        }
        let warnings = warnings?;

        let previous = self.checks.tables.insert(name.clone(), (change.clone(), None));
        let is_retry = previous.is_some_and(|(previous, _)| previous == change);
        if !is_retry && catalog.table(name) != Some(definition) {
            let description = cluster_events::describe_catalog_change(&catalog, &change);
            tracing::info!(by = file, "the config file changes {description}");
            for warning in warnings {
                tracing::warn!(file, table = %name, "{warning}");
            }
        }

        match node.publish_as_member(change.clone(), TABLE_TIMEOUT_MS).await {
            Ok(outcome) => {
                let was_read_only = catalog.table(name).is_some_and(|table| table.read_only);
                if outcome.was_changed && was_read_only && !definition.read_only {
                    (self.on_writable)(node.clone(), name.clone()).await;
                }
                Ok(())
            }
            // Another node has created the table first, which the next plan takes into account.
            Err(AdminError::TableName(TableNameError::AlreadyTaken)) => Ok(()),
            Err(error) => {
                let cause = classify(node, file, name, error);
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

/// Decides whether to retry the section `name` of `file` after an error.
fn classify(node: &Node, file: &str, name: &str, error: AdminError) -> Unapplied {
    let needs_confirmation = |impact: &str| {
        Unapplied::Rejected(format!(
            "{impact}; undo the edit, or force it with `kinfold config apply {file} --confirm {name}`"
        ))
    };
    match &error {
        AdminError::BreakingChange { summary, .. } | AdminError::InvalidItems { summary, .. } => {
            needs_confirmation(summary)
        }
        AdminError::ConfirmationRequired(_) => {
            needs_confirmation("the items of the table could not be read any more")
        }
        AdminError::InvalidTable(_)
        | AdminError::InvalidModule(_)
        | AdminError::LawViolated { .. } => Unapplied::Rejected(error.to_string()),
        AdminError::Catalog(_) => Unapplied::Blocked(error.to_string()),
        // A new cluster is briefly not ready when more nodes join.
        _ if node.machine.lock().readiness().is_err() => Unapplied::Waiting(error.to_string()),
        _ => Unapplied::Deferred(error.to_string()),
    }
}
