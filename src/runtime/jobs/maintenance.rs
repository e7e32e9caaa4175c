//! The maintenance jobs that every cluster runs.

mod catalog_correction;
mod hold_expiry;
mod index_backfill;
mod index_cleanup;
mod index_verification;
pub mod module_migration;
#[cfg(test)]
mod pins;
mod secret_reencryption;
pub mod stream_cleanup;
mod table_name_sync;
mod ttl_backfill;

use std::sync::Arc;

use kinfold_base::secret::SharedSecrets;
use kinfold_node::Node;

use crate::{Cluster, Runner};

/// Starts a node's maintenance jobs. `secrets` are the cluster secrets, if it has any.
pub fn start(node: &Arc<Node>, secrets: Option<SharedSecrets>) -> Runner {
    let (mut runner, cluster) = (Runner::new(node), Cluster::new(node));
    runner.add_per_table::<index_backfill::IndexBackfill>();
    runner.add_per_table::<index_cleanup::IndexCleanup>();
    runner.add_per_table::<index_verification::IndexVerification>();
    runner.add_per_table::<module_migration::ModuleMigration>();
    runner.add_per_table::<ttl_backfill::TtlBackfill>();
    runner.add(hold_expiry::HoldExpiry(cluster.clone()));
    runner.add(stream_cleanup::StreamCleanup(cluster.clone()));
    runner.add(table_name_sync::TableNameSync(cluster.clone()));
    runner.add(catalog_correction::CatalogCorrections(node.clone()));
    if let Some(secrets) = secrets {
        runner.add(secret_reencryption::SecretReencryption { cluster, secrets });
    }
    runner
}
