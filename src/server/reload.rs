//! Applies a reloaded config to a running node.
//!
//! Guarantees: table definitions and repair settings take effect immediately, and `stop_delay` at
//! shutdown. The secrets and the certificate are re-read periodically, even without a reload.

use std::sync::Weak;

use kinfold_node::{ConfigTables, Node};
use kinfold_protocol::machine::RepairSettings;
use tokio::sync::watch;

use crate::config::Config;

/// Extracts the anti-entropy, tombstone GC and background work settings from the config.
pub fn repair_settings(config: &Config) -> RepairSettings {
    RepairSettings {
        anti_entropy_interval_ms: config.cluster.exchange_interval.as_millis() as u64,
        tombstone_grace_ms: config.cluster.reap_after.as_millis() as u64,
        background_percent: config.cluster.background_percent,
        transfer_bytes_per_second: config.cluster.transfer_rate,
    }
}

/// Extracts the table definitions from the config, and reads its module files.
pub fn config_tables(config: &Config) -> anyhow::Result<ConfigTables> {
    let (tables, explicit_settings) = (config.tables.iter(), config.explicit_table_settings.iter());
    Ok(ConfigTables {
        modules: super::module_files::read_modules(config)?,
        file: config.file.clone(),
        tables: tables.map(|(name, table)| (name.to_string(), table.clone())).collect(),
        explicit_settings: explicit_settings
            .map(|(name, settings)| (name.to_string(), settings.clone()))
            .collect(),
    })
}

/// Applies each reloaded config until the node or the sender is dropped.
pub async fn apply_reloads(mut reloads: watch::Receiver<Config>, node: Weak<Node>) {
    reloads.mark_unchanged();
    while reloads.changed().await.is_ok() {
        let config = reloads.borrow_and_update().clone();
        let Some(node) = node.upgrade() else { return };
        node.set_repair_settings(repair_settings(&config));
        let apply = async {
            let tables = config_tables(&config)?;
            anyhow::Ok(node.apply_config_tables(tables).await?)
        };
        if let Err(error) = apply.await {
            let error = format!("{error:#}");
            tracing::error!(file = config.file, %error, "failed to apply the tables of the config file");
        }
        for warning in &config.warnings {
            tracing::warn!(file = config.file, "{warning}");
        }
    }
}
