//! Applies a reloaded config to a running node.
//!
//! Guarantees: table definitions and repair settings take effect immediately, and `stop_delay` at
//! shutdown. The secrets and the certificate are re-read periodically, even without a reload.

use std::sync::{Arc, Weak};

use anyhow::Context as _;
use kinfold_cluster::config_file::{TableSection, TableSections};
use kinfold_node::Node;
use kinfold_node::config_file::{ConfigApplier, ConfigFile, OnWritable};
use kinfold_protocol::machine::RepairSettings;
use kinfold_replication::successor;
use tokio::sync::watch;

use crate::config::Config;

/// Extracts the anti-entropy, tombstone GC and background work settings from the config.
pub fn repair_settings(config: &Config) -> RepairSettings {
    RepairSettings {
        anti_entropy_interval_ms: config.cluster.exchange_interval.as_millis() as u64,
        tombstone_grace_ms: config.cluster.reap_after.as_millis() as u64,
        background_percent: config
            .is_set("cluster.background_percent")
            .then_some(config.cluster.background_percent),
        transfer_bytes_per_second: config.cluster.transfer_rate,
    }
}

/// Returns each table of the config, with the settings that the file specifies.
pub fn table_sections(config: &Config) -> TableSections {
    let tables = config.tables.iter().map(|(name, definition)| {
        let explicit = config.explicit_table_settings.get(name).cloned().unwrap_or_default();
        (name.clone(), TableSection::new(definition.clone(), &explicit))
    });
    tables.collect()
}

/// Extracts the tables from the config, and reads its module files.
///
/// # Errors
///
/// Fails if a module file is unreadable, too large or not WebAssembly.
pub fn config_file(config: &Config) -> anyhow::Result<ConfigFile> {
    Ok(ConfigFile {
        path: config.file.clone(),
        tables: table_sections(config),
        modules: super::module_files::read_modules(config)?,
        is_example: config.node.has_example_tables,
    })
}

/// Starts the task that applies the config's tables and modules.
pub async fn start_applier(node: &Arc<Node>, config: &Config) -> anyhow::Result<ConfigApplier> {
    let weak_node = Arc::downgrade(node);
    let on_writable: OnWritable = Box::new(move |table| {
        let node = weak_node.upgrade();
        Box::pin(async move {
            let Some(node) = node else { return };
            if let Err(error) = successor::clear(&node, &table).await {
                tracing::warn!(%error, "standbys may not follow the table yet; run `kinfold table set {table} --read-only false`");
            }
        })
    });
    let applier = node.apply_config_file(config_file(config)?, on_writable).await;
    applier.context("the config file's tables")
}

/// Applies each config that `reloads` has not yet seen, until the node or the sender is dropped.
pub async fn apply_reloads(
    mut reloads: watch::Receiver<Config>,
    node: Weak<Node>,
    applier: Arc<ConfigApplier>,
) {
    while reloads.changed().await.is_ok() {
        let config = reloads.borrow_and_update().clone();
        let Some(node) = node.upgrade() else { return };
        node.storage.set_repair_settings(repair_settings(&config));
        if let Err(error) = config_file(&config).and_then(|file| Ok(applier.reload(file)?)) {
            let error = format!("{error:#}");
            tracing::error!(file = config.file, %error, "failed to apply the tables of the config file");
        }
        for warning in &config.warnings {
            tracing::warn!(file = config.file, "{warning}");
        }
    }
}
