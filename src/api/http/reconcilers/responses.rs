//! The response bodies of `/v1/reconcilers`.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinfold_cluster::catalog::{Catalog, DeployAction, ModuleInfo, ReconcilerDefinition};
use kinfold_jobs::maintenance::module_migration::MigrationStatus;
use kinfold_node::Node;
use schemars::JsonSchema;
use serde::Serialize;

use super::logs;
use super::module_json::{Kind, Laws, ModuleDetails};
use super::violations::{Violation, Violations};
use crate::access::Caller;
use crate::dry_run::CoverageJson;
use crate::json_fields::{DigestText, Timestamp};
use crate::openapi::schemas::extends;

/// All reconcilers.
#[derive(Serialize, JsonSchema)]
pub struct Reconcilers {
    pub reconcilers: Vec<Reconciler>,
}

/// A reconciler: its current and earlier modules, its history and the tables that use it.
#[derive(Serialize, JsonSchema)]
pub struct Reconciler {
    name: String,
    digest: DigestText,
    #[serde(flatten)]
    current: Option<ModuleDetails>,
    versions: Vec<Module>,
    /// The last 64 changes, oldest first.
    history: Vec<HistoryEntry>,
    /// The version that a rollback without a digest restores.
    previous: Option<DigestText>,
    tables: Vec<Arc<str>>,
    #[serde(flatten)]
    reports: Option<Reports>,
}

/// One version of a reconciler.
#[derive(Serialize, JsonSchema)]
struct Module {
    digest: DigestText,
    #[serde(flatten)]
    details: ModuleDetails,
    current: bool,
    uploaded_at: Option<Timestamp>,
    /// The node that accepted the change.
    uploaded_on: Option<Arc<str>>,
    /// Tables that pin this version with `reconciler_digest`.
    pinned_by: Vec<Arc<str>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct HistoryEntry {
    at: Timestamp,
    node: Arc<str>,
    #[schemars(extend("enum" = ["uploaded", "rolled back"]))]
    #[serde(rename = "deed")]
    action: &'static str,
    digest: DigestText,
}

/// The fields of a reconciler that are collected from other nodes.
#[derive(Serialize, JsonSchema)]
struct Reports {
    /// The latest background migration of each strict table. Only in a GET.
    migrations: Vec<Migration>,
    /// What the reachable nodes have found in real merges, newest first. Only in a GET.
    violations: Vec<Violation>,
    /// The nodes whose violations are unknown. Only in a GET.
    unreachable_nodes: Vec<Arc<str>>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
struct Migration {
    table: Arc<str>,
    #[schemars(extend("enum" = ["waiting", "running", "done", "unknown"]))]
    state: &'static str,
    partitions: u32,
    partitions_done: Option<u32>,
    items: Option<u64>,
    failed: Option<u64>,
}

impl Reconciler {
    /// Describes a reconciler with what this node knows.
    pub fn new(
        node: &Node,
        catalog: &Catalog,
        caller: &Caller<'_>,
        name: &str,
        definition: &ReconcilerDefinition,
    ) -> Self {
        let status = logs::redacted_status(node, catalog, caller, name);
        let details =
            |module: &ModuleInfo| ModuleDetails::new(catalog, module, &status[&module.digest]);
        let versions = definition.modules.iter().map(|module| {
            let upload_entry = catalog.history(name).find(|entry| {
                entry.digest == module.digest && entry.action == DeployAction::Uploaded
            });
            let pinning_tables = catalog.tables_using(name).filter(|table| {
                catalog
                    .table(table)
                    .is_some_and(|table| table.reconciler_digest == Some(module.digest))
            });
            Module {
                digest: DigestText(module.digest),
                details: details(module),
                current: module.digest == definition.current,
                uploaded_at: upload_entry.map(|entry| Timestamp(entry.at_us)),
                uploaded_on: upload_entry.map(|entry| entry.node_name.clone()),
                pinned_by: pinning_tables.cloned().collect(),
            }
        });
        let history = catalog.history(name).map(|entry| HistoryEntry {
            at: Timestamp(entry.at_us),
            node: entry.node_name.clone(),
            action: entry.action.as_str(),
            digest: DigestText(entry.digest),
        });
        Reconciler {
            name: name.to_owned(),
            digest: DigestText(definition.current),
            current: definition.module(definition.current).map(details),
            versions: versions.collect(),
            history: history.collect(),
            previous: catalog.previous_digest(name).map(DigestText),
            tables: catalog.tables_using(name).cloned().collect(),
            reports: None,
        }
    }

    /// Adds the migrations and violations that concern this reconciler.
    pub fn with_reports(
        mut self,
        node: &Node,
        caller: &Caller<'_>,
        migrations: &BTreeMap<Arc<str>, MigrationStatus>,
        violations: &Violations,
    ) -> Self {
        self.reports = Some(Reports {
            migrations: migrations_to_json(node, migrations, &self.name),
            violations: violations.to_json(node, caller, &self.name),
            unreachable_nodes: violations.unreachable_nodes.clone(),
        });
        self
    }
}

/// Lists the latest migration of each strict table whose data type is the reconciler `name`.
fn migrations_to_json(
    node: &Node,
    statuses: &BTreeMap<Arc<str>, MigrationStatus>,
    name: &str,
) -> Vec<Migration> {
    let catalog = node.catalog();
    let uses_module = |table: &str| {
        catalog.table(table).is_some_and(|table| table.reconciler.as_deref() == Some(name))
    };
    let migrations =
        statuses.iter().filter(|(table, _)| uses_module(table)).map(|(table, status)| {
            let (state, progress) = match status {
                MigrationStatus::Waiting => ("waiting", None),
                MigrationStatus::Running(progress) => ("running", Some(progress)),
                MigrationStatus::Done(progress) => ("done", Some(progress)),
                MigrationStatus::Unknown => ("unknown", None),
            };
            Migration {
                table: table.clone(),
                state,
                partitions: node.cluster.partition_count(),
                partitions_done: progress.map(|progress| progress.partitions_done),
                items: progress.map(|progress| progress.items),
                failed: progress.map(|progress| progress.failed_items),
            }
        });
    migrations.collect()
}

/// An uploaded module.
#[derive(Serialize, JsonSchema)]
pub struct Upload {
    pub name: String,
    pub digest: DigestText,
    pub size_bytes: u64,
    pub kind: Kind,
    pub laws: Laws,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coverage: Option<CoverageJson>,
    /// The WASI imports that were linked to stubs. The digest is that of the result.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stubbed_imports: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A reconciler after a rollback.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Rollback {
    #[serde(flatten)]
    #[schemars(schema_with = "extends::<Reconciler>")]
    pub reconciler: Reconciler,
    pub rolled_back: VersionChange,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub coverage: Option<CoverageJson>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The current version before and after a rollback.
#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct VersionChange {
    // A rollback that succeeded has both digests.
    #[schemars(with = "DigestText")]
    pub from: Option<DigestText>,
    #[schemars(with = "DigestText")]
    pub to: Option<DigestText>,
    pub changed: bool,
}
