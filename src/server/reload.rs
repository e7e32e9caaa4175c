//! Applies a changed config to a running node.
//!
//! Promises: changed tables and the settings for the upkeep of replicas count at once, and
//! `stop_delay` when the node stops. The secrets and the certificate are read again in any case.

use std::sync::Weak;

use tokio::sync::watch;

use crate::config::Config;
use crate::node::{ConfigTables, Node};
use crate::protocol::machine::Upkeep;

/// The config's settings for the upkeep of replicas.
pub fn upkeep(config: &Config) -> Upkeep {
    Upkeep {
        exchange_interval_ms: config.cluster.exchange_interval.as_millis() as u64,
        reap_after_ms: config.cluster.reap_after.as_millis() as u64,
        background_percent: config.cluster.background_percent,
    }
}

/// The config's tables.
pub fn tables(config: &Config) -> ConfigTables {
    let (tables, named) = (config.tables.iter(), config.named.iter());
    ConfigTables {
        file: config.file.clone(),
        tables: tables.map(|(name, table)| (name.to_string(), table.clone())).collect(),
        named: named.map(|(name, settings)| (name.to_string(), settings.clone())).collect(),
    }
}

/// Applies each config that comes, until the node has ended or the sender is dropped.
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
