//! Applies a reloaded config to a running node.
//!
//! Guarantees: table definitions and repair settings take effect immediately, and `stop_delay` at
//! shutdown. The secrets and the certificate are re-read periodically, even without a reload.

use std::sync::Weak;

use tokio::sync::watch;

use crate::config::Config;
use crate::node::{ConfigTables, Node};
use crate::protocol::machine::Upkeep;

/// Extracts the anti-entropy, tombstone GC and background work settings from the config.
pub fn upkeep(config: &Config) -> Upkeep {
    Upkeep {
        exchange_interval_ms: config.cluster.exchange_interval.as_millis() as u64,
        reap_after_ms: config.cluster.reap_after.as_millis() as u64,
        background_percent: config.cluster.background_percent,
    }
}

/// Extracts the table definitions from the config.
pub fn tables(config: &Config) -> ConfigTables {
    let (tables, named) = (config.tables.iter(), config.named.iter());
    ConfigTables {
        file: config.file.clone(),
        tables: tables.map(|(name, table)| (name.to_string(), table.clone())).collect(),
        named: named.map(|(name, settings)| (name.to_string(), settings.clone())).collect(),
    }
}

/// Applies each reloaded config until the node or the sender is dropped.
pub async fn follow(mut reloads: watch::Receiver<Config>, node: Weak<Node>) {
    reloads.mark_unchanged();
    while reloads.changed().await.is_ok() {
        let config = reloads.borrow_and_update().clone();
        let Some(node) = node.upgrade() else { return };
        node.set_upkeep(upkeep(&config));
        if let Err(error) = node.apply_config_tables(tables(&config)).await {
            tracing::error!(file = config.file, %error, "the tables of the config file were not applied");
        }
        for warning in &config.warnings {
            tracing::warn!(file = config.file, "{warning}");
        }
    }
}
