//! Creates and deletes tables, together with the [reservations](crate::table_names) of their names.

use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::id::TableId;
use kinfold_cluster::catalog::{CatalogChange, ChangeOutcome, TableDefinition};
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::hidden_table_id;

use crate::admin::error::map_join_error;
use crate::table_names::{RETRY_DELAYS, ReservationOutcome};
use crate::{AdminError, CatalogAdmin};

impl CatalogAdmin {
    /// Returns the lock to hold during a read-modify-write of a table definition.
    pub fn table_edit_lock(&self) -> Arc<tokio::sync::Mutex<()>> {
        self.table_edit_lock.clone()
    }

    /// Applies a catalog change and waits up to `timeout_ms` until it is durable on a majority of
    /// nodes.
    pub async fn publish_catalog_change(
        self: &Arc<Self>,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        self.readiness.ensure_ready()?;
        self.publish_as_member(change, timeout_ms).await
    }

    /// Like [`CatalogAdmin::publish_catalog_change`], but does not wait for the config file's tables.
    pub(crate) async fn publish_as_member(
        self: &Arc<Self>,
        change: CatalogChange,
        timeout_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        let deadline_ms = self.cluster.now_ms() + timeout_ms;
        let admin = self.clone();
        // Treat DynamoDB's `CreateTable` as create-only: it must never replace an existing table,
        // even one that this node has only just learned about.
        let is_create_only = matches!(&change, CatalogChange::SetTable { definition, base: None, .. }
            if definition.schema.is_some());
        // Run table creation and deletion in their own task, so that they complete even if the
        // client disconnects.
        let task = match &change {
            CatalogChange::SetTable { name, .. }
                if is_create_only || self.cluster.catalog().table(name).is_none() =>
            {
                self.runtime.spawn(async move { admin.create_table(change, deadline_ms).await })
            }
            CatalogChange::DeleteTable { .. } => {
                self.runtime.spawn(async move { admin.delete_table(change, deadline_ms).await })
            }
            _ => return self.replicate_catalog_change(change, timeout_ms).await,
        };
        map_join_error(task.await)?
    }

    /// Waits until this node knows the table `name`, or has compared catalogs with enough peers
    /// since it last started or lost contact with them. An eventual table can be created without a
    /// reservation, and the defaults of a second creation could then override its settings.
    pub async fn wait_for_missed_table(
        &self,
        name: &str,
        timeout_ms: u64,
    ) -> Result<(), AdminError> {
        self.readiness.ensure_ready()?;
        let mut delays = RETRY_DELAYS;
        let wait = async {
            while self.cluster.check_catalog_compared().is_err()
                && self.cluster.catalog().table(name).is_none()
            {
                tokio::time::sleep(delays.next_delay()).await;
            }
        };
        let result = tokio::time::timeout(Duration::from_millis(timeout_ms), wait).await;
        result.or_else(|_| self.cluster.check_catalog_compared())
    }

    async fn create_table(
        &self,
        change: CatalogChange,
        deadline_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        let CatalogChange::SetTable { name, definition, .. } = &change else {
            unreachable!("expected a SetTable change");
        };
        // Validate the change first, to avoid reserving a name for an invalid table.
        self.cluster.machine().membership().check_members_support(&change)?;
        self.cluster.catalog().validate_change(&change)?;
        self.cluster.catalog().check_base(&change)?;
        let (name, definition) = (name.clone(), definition.clone());
        let reservation =
            match self.table_names.reserve_name(&name, &definition, deadline_ms).await? {
                ReservationOutcome::Reserved(reservation) => Some(*reservation),
                // If the table exists, the change succeeds only if it has the same definition.
                ReservationOutcome::Skipped | ReservationOutcome::TableExists => None,
            };
        let result =
            self.replicate_catalog_change(change, self.table_names.remaining_ms(deadline_ms)).await;
        match (reservation, result) {
            // Report the table as created by this request, which holds the name reservation, even
            // if another node added the table to the catalog first.
            (Some(_), Ok(outcome)) => {
                Ok(ChangeOutcome { was_created: true, was_changed: true, ..outcome })
            }
            (Some(reservation), Err(error))
                if is_definite_failure(&error) && self.cluster.catalog().table(&name).is_none() =>
            {
                self.table_names.cancel_reservation(&name, reservation).await;
                Err(error)
            }
            (_, result) => result,
        }
    }

    async fn delete_table(
        &self,
        change: CatalogChange,
        deadline_ms: u64,
    ) -> Result<ChangeOutcome, AdminError> {
        let CatalogChange::DeleteTable { name } = &change else {
            unreachable!("expected a DeleteTable change");
        };
        let (name, catalog) = (name.clone(), self.cluster.catalog());
        let incarnation = catalog.generation(&name);
        let definition = catalog.table(&name);
        let is_strict = definition.is_some_and(TableDefinition::is_strict);
        let has_derived_rows =
            self.cluster.tables().get(&name).is_some_and(|table| table.creation_versions.is_some());
        let outcome = self
            .replicate_catalog_change(change, self.table_names.remaining_ms(deadline_ms))
            .await?;
        // Drop the table's data and release its name. If this fails, a maintenance job or the next
        // creation of a table with this name finishes the cleanup.
        if is_strict {
            let table = TableId::from_name(&name, incarnation);
            self.table_names.drop_table_in_groups(table, deadline_ms).await?;
            if has_derived_rows {
                self.table_names.drop_table_in_groups(hidden_table_id(table), deadline_ms).await?;
            }
        }
        let names = self.table_names.clone();
        let release_task = self.runtime.spawn(async move {
            if let Err(error) = names.release_name(&name, incarnation).await {
                tracing::warn!(table = %name, %error, "the name of the deleted table is not free yet");
            }
        });
        if is_strict {
            map_join_error(release_task.await)?;
        }
        Ok(outcome)
    }
}

/// Returns whether the error guarantees that the change was not applied on any node.
fn is_definite_failure(error: &AdminError) -> bool {
    match error {
        AdminError::QuorumUnmet { may_be_applied, .. } => !may_be_applied,
        AdminError::InvalidTable(_) | AdminError::Catalog(_) => true,
        AdminError::Rejected(Rejection::Overloaded | Rejection::NotReady(_)) => true,
        _ => false,
    }
}
