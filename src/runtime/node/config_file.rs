//! Applies the tables and modules of a node's config file to the cluster.
//!
//! [`kinfold_cluster::config_file`] decides what a file changes. This module stores the last applied
//! file, waits until the node's catalog is current, and publishes each change as the API does, after
//! the same [checks](crate::CatalogAdmin::check_table_change).
//!
//! Guarantees: a node that has not joined a cluster changes nothing. The edits of one table are
//! applied together or not at all. They are retried until they are applied or rejected, and a
//! rejected edit is logged at each start and reload. Drift is reported, and does not affect readiness.

mod pass;
mod status;
mod worker;

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_cluster::catalog::{Catalog, CatalogChange, CatalogChangeError, Digest};
use kinfold_cluster::config_file::{SectionName, TableSections};
use kinfold_reconcile::registry::is_built_in;
use tokio::sync::watch;

pub(crate) use self::status::ConfigStatus;
use self::worker::Worker;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::{AdminError, CatalogAdmin, ClusterState, Diagnostics, Modules, Readiness, Storage};

/// The tables and modules of a config file.
#[derive(Clone, Debug, Default)]
pub struct ConfigFile {
    /// The file's path, for log messages.
    pub path: String,
    pub tables: TableSections,
    pub modules: Vec<ConfigModule>,
    /// Whether the tables are built-in examples, which get no warnings and no reports of drift.
    pub is_example: bool,
}

/// A `[reconcilers.NAME]` section of a config file, with the contents of its module file.
#[derive(Clone, Debug)]
pub struct ConfigModule {
    pub name: Arc<str>,
    pub path: PathBuf,
    pub bytes: Bytes,
    /// The digest of `bytes`.
    pub digest: Digest,
}

/// Called with a table's name after an edit has turned off its `read_only`, which concerns
/// replication between clusters.
pub type OnWritable =
    Box<dyn Fn(Arc<str>) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// The components of a node through which its config file is applied.
pub(crate) struct ConfigTarget {
    pub cluster: Arc<ClusterState>,
    pub readiness: Arc<Readiness>,
    pub admin: Arc<CatalogAdmin>,
    pub modules: Arc<Modules>,
    pub diagnostics: Arc<Diagnostics>,
    pub storage: Arc<Storage>,
    pub on_writable: OnWritable,
}

/// The task that applies a node's config file. It stops when this is dropped.
pub struct ConfigApplier {
    cluster: Arc<ClusterState>,
    files: watch::Sender<Arc<ConfigFile>>,
}

impl ConfigApplier {
    pub(crate) async fn start(node: ConfigTarget, file: ConfigFile) -> Result<Self, AdminError> {
        let cluster = node.cluster.clone();
        file.check(&cluster.catalog())?;
        if is_planted(PlantedBug::ConfigAppliedBeforeJoin) && node.readiness.check_joined().is_err()
        {
            for (name, section) in &file.tables {
                node.admin.set_table_locally(name, section.definition().clone()).await?;
            }
        }
        let file = Arc::new(file);
        let worker = Worker::open(&node, file.clone()).await?;
        let (files, reloads) = watch::channel(file);
        tokio::spawn(worker.run(node, reloads));
        Ok(ConfigApplier { cluster, files })
    }

    /// Starts to apply a new version of the file.
    ///
    /// # Errors
    ///
    /// Fails, and keeps the previous version, if a table can never be valid.
    pub fn reload(&self, file: ConfigFile) -> Result<(), AdminError> {
        file.check(&self.cluster.catalog())?;
        self.files.send_replace(Arc::new(file));
        Ok(())
    }
}

impl ConfigFile {
    fn section_names(&self) -> impl Iterator<Item = SectionName> {
        let modules = self.modules.iter().map(|module| SectionName::Module(module.name.clone()));
        modules.chain(self.tables.keys().cloned().map(SectionName::Table))
    }

    /// Rejects a new table that is invalid, unless an upload could make it valid.
    fn check(&self, catalog: &Catalog) -> Result<(), AdminError> {
        for (name, section) in &self.tables {
            let definition = section.definition().clone();
            if catalog.generation(name) > 0
                || definition.reconciler.as_deref().is_some_and(|name| !is_built_in(name))
                || definition.reconciler_digest.is_some()
                || definition.validator.is_some()
            {
                continue;
            }
            let change = CatalogChange::SetTable {
                name: name.clone(),
                definition,
                base: None,
                file_edit: None,
            };
            catalog.validate_change(&change).map_err(|error| match error {
                CatalogChangeError::InvalidTable(text) => {
                    AdminError::InvalidTable(format!("[tables.{name}]: {text}"))
                }
                other => other.into(),
            })?;
        }
        Ok(())
    }
}
