//! Reserves table names through Raft, so that table creation is linearizable.
//!
//! Once the Raft groups exist, each name has a record in a hidden strict table, holding the name's
//! incarnation and the table's definition. Creating a table first writes this record with
//! compare-and-set; the catalog then distributes the result.
//!
//! Guarantees:
//! - A strict table is created only after a majority has granted its name, so both sides of a
//!   network partition cannot create it.
//! - A reservation survives a crash of its node. The next node that requests the name publishes the
//!   table.
//! - Dropping a strict table is acknowledged once all Raft groups reject requests for it, and
//!   releases the name.
//! - An eventual table uses the reservation if a majority responds promptly, and is otherwise
//!   created without one.

mod sync;

use std::sync::Arc;

use bytes::Bytes;
use kinfold_base::backoff::Backoff;
use kinfold_causality::id::{Partition, TableId};
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::message::Rejection as NodeRejection;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::derived::hidden_table_id;
use kinfold_strict::request::{
    Condition, Item, Rejection, RequestKind, Response, StallCause, Version,
};
use serde_json::{Value, json};

use crate::strict_client::{SystemRecord, SystemTable, table_request};
use crate::{AdminError, ClusterState, Driver, Requests};

/// Maximum wait for the name reservation of an eventual table: long enough for one leader election.
const EVENTUAL_RESERVATION_TIMEOUT_MS: u64 = 2_000;
/// Maximum number of compare-and-set attempts on a contended table name.
const MAX_CAS_ATTEMPTS: usize = 8;
/// Timeout of background requests to the Raft group that stores the table names.
const BACKGROUND_TIMEOUT_MS: u64 = 5_000;
/// Delays between retries, such as of a table drop in the Raft groups that did not acknowledge it.
pub(crate) const RETRY_DELAYS: Backoff = Backoff::from_millis(25, 100);

/// An error in reserving or releasing a table name.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TableNameError {
    #[error(
        "no majority of the nodes that reserve table names responded in time{}",
        if *.may_be_applied {
            "; the table may still be created, so check before you retry"
        } else {
            ", and nothing was changed; try again when more nodes are reachable"
        }
    )]
    QuorumUnmet { may_be_applied: bool },
    #[error(
        "the table is deleted, but {0} partitions of strict tables have no majority to record \
         the deletion; they do so automatically when their nodes are back, and the name is free \
         then"
    )]
    DropIncomplete(usize),
    #[error("failed to read the table's name record: {0}")]
    UnreadableRecord(String),
}

impl TableNameError {
    /// Returns whether the operation may have taken effect despite this error.
    pub fn may_be_applied(&self) -> bool {
        matches!(
            self,
            TableNameError::QuorumUnmet { may_be_applied: true }
                | TableNameError::DropIncomplete(_)
        )
    }
}

impl From<Rejection> for AdminError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::QuorumUnmet { may_have_applied } => {
                AdminError::TableName(TableNameError::QuorumUnmet {
                    may_be_applied: may_have_applied,
                })
            }
            Rejection::Indeterminate(_) => {
                AdminError::TableName(TableNameError::QuorumUnmet { may_be_applied: true })
            }
            _ if rejection.stall_cause() == Some(StallCause::DiskFull) => StoreError::Full.into(),
            Rejection::Overloaded => AdminError::Rejected(NodeRejection::Overloaded),
            Rejection::NotReady(reason) => AdminError::Rejected(NodeRejection::NotReady(reason)),
            other => AdminError::TableName(TableNameError::UnreadableRecord(other.to_string())),
        }
    }
}

/// The Raft-replicated record of one table name.
#[derive(Clone, PartialEq, Debug)]
struct NameRecord {
    /// The name's latest incarnation number, which increases when a table is recreated.
    incarnation: u64,
    /// The definition of the table that holds the name, or `None` if the name is free.
    definition: Option<TableDefinition>,
}

impl NameRecord {
    fn encode(&self) -> Bytes {
        let definition = self.definition.as_ref().map(TableDefinition::to_json);
        let document = json!({ "life": self.incarnation, "definition": definition });
        document.to_string().into()
    }

    fn decode(item: &Item) -> Result<Self, TableNameError> {
        let unreadable_error = |reason: String| TableNameError::UnreadableRecord(reason);
        let mut document: Value = serde_json::from_slice(&item.value)
            .map_err(|error| unreadable_error(error.to_string()))?;
        let incarnation = document["life"].as_u64();
        let definition = match document["definition"].take() {
            Value::Object(settings) => Some(
                TableDefinition::from_json(settings)
                    .map_err(|error| unreadable_error(error.to_string()))?,
            ),
            _ => None,
        };
        Ok(NameRecord {
            incarnation: incarnation
                .ok_or_else(|| unreadable_error("missing incarnation".to_owned()))?,
            definition,
        })
    }
}

/// The result of trying to reserve a table name.
pub(crate) enum ReservationOutcome {
    /// The name was reserved for the table being created.
    Reserved(Box<NameReservation>),
    /// A table with this name already exists, and is now in this node's catalog.
    TableExists,
    /// The Raft group that stores table names does not exist or did not respond, so the eventually
    /// consistent table is created without reserving its name.
    Skipped,
}

/// A table name reservation, with the name's previous record so that the reservation can be undone.
pub(crate) struct NameReservation {
    record_version: Version,
    previous_record: Option<NameRecord>,
}

/// Reserves and releases table names.
pub struct TableNames {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    requests: Arc<Requests>,
}

impl TableNames {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        requests: &Arc<Requests>,
    ) -> Arc<Self> {
        Arc::new(TableNames {
            driver: driver.clone(),
            cluster: cluster.clone(),
            requests: requests.clone(),
        })
    }

    /// Returns the time left until the deadline, at least 1 ms.
    pub(crate) fn remaining_ms(&self, deadline_ms: u64) -> u64 {
        deadline_ms.saturating_sub(self.cluster.now_ms()).max(1)
    }

    /// Commits the table's drop in every Raft group, retrying until the deadline.
    pub(crate) async fn drop_table_in_groups(
        &self,
        table: TableId,
        deadline_ms: u64,
    ) -> Result<(), AdminError> {
        let (mut remaining_groups, mut delays) = (self.requests.strict().groups(), RETRY_DELAYS);
        loop {
            let drop_request = |group: &Partition| StrictItemRequest {
                timeout_ms: self.remaining_ms(deadline_ms),
                ..table_request(table, *group, RequestKind::DropTable)
            };
            let responses = self
                .requests
                .execute_strict_batch(remaining_groups.iter().map(drop_request).collect())
                .await;
            let mut responses = responses.iter();
            remaining_groups
                .retain(|_| !matches!(responses.next(), Some(Response::Written { .. })));
            if remaining_groups.is_empty() {
                return Ok(());
            }
            if self.cluster.now_ms() >= deadline_ms {
                return Err(AdminError::TableName(TableNameError::DropIncomplete(
                    remaining_groups.len(),
                )));
            }
            tokio::time::sleep(delays.next_delay()).await;
        }
    }

    /// Reserves the name of a table that is not in this node's catalog. Best effort for eventual
    /// tables.
    pub(crate) async fn reserve_name(
        &self,
        name: &str,
        definition: &TableDefinition,
        deadline_ms: u64,
    ) -> Result<ReservationOutcome, AdminError> {
        let is_strict = definition.is_strict();
        if !is_strict && !self.cluster.machine().has_strict_groups() {
            return Ok(ReservationOutcome::Skipped);
        }
        let deadline_ms = if is_strict {
            deadline_ms
        } else {
            deadline_ms.min(self.cluster.now_ms() + EVENTUAL_RESERVATION_TIMEOUT_MS)
        };
        match self.try_reserve_name(name, definition, deadline_ms).await {
            Err(error) if !is_strict => {
                tracing::warn!(table = name, %error, "creating an eventual table without reserving its name");
                Ok(ReservationOutcome::Skipped)
            }
            outcome => outcome,
        }
    }

    async fn try_reserve_name(
        &self,
        name: &str,
        definition: &TableDefinition,
        deadline_ms: u64,
    ) -> Result<ReservationOutcome, AdminError> {
        for _ in 0..MAX_CAS_ATTEMPTS {
            // Read before writing, so that a missing quorum causes a definite failure instead of an
            // ambiguous one.
            let current_record = self.read_name_record(name, deadline_ms).await?;
            let version = match &current_record {
                None => None,
                Some((version, record)) => {
                    self.apply_name_record(name, record).await?;
                    self.finish_interrupted_drop(name, record, deadline_ms).await?;
                    Some(*version)
                }
            };
            let catalog = self.cluster.catalog();
            if catalog.table(name).is_some() {
                return Ok(ReservationOutcome::TableExists);
            }
            let new_record = NameRecord {
                incarnation: catalog.next_generation(name, definition),
                definition: Some(definition.clone()),
            };
            if let Some(record_version) = self
                .name_record(name, deadline_ms)
                .compare_and_set(version, new_record.encode())
                .await?
            {
                let previous_record = current_record.map(|(_, record)| record);
                return Ok(ReservationOutcome::Reserved(Box::new(NameReservation {
                    record_version,
                    previous_record,
                })));
            }
        }
        Err(AdminError::Rejected(NodeRejection::Overloaded))
    }

    /// Updates the local catalog from a table name reservation, if the reservation describes a
    /// later incarnation (re-creation) of the table than the catalog does.
    async fn apply_name_record(&self, name: &str, record: &NameRecord) -> Result<(), AdminError> {
        if self.cluster.catalog().generation(name) >= record.incarnation {
            return Ok(());
        }
        let NameRecord { incarnation, definition } = record.clone();
        self.driver
            .update_local_catalog(|catalog| catalog.adopt_table(name, incarnation, definition))
            .await
    }

    /// Completes the drop of a strict table that is gone from the catalog but still holds its name.
    async fn finish_interrupted_drop(
        &self,
        name: &str,
        record: &NameRecord,
        deadline_ms: u64,
    ) -> Result<(), AdminError> {
        let definition = record.definition.as_ref();
        let is_strict = definition.is_some_and(TableDefinition::is_strict);
        if is_strict && self.cluster.catalog().table(name).is_none() {
            let table = TableId::from_name(name, record.incarnation);
            self.drop_table_in_groups(table, deadline_ms).await?;
            self.drop_table_in_groups(hidden_table_id(table), deadline_ms).await
        } else {
            Ok(())
        }
    }

    /// Restores the previous name record after table creation failed.
    pub(crate) async fn cancel_reservation(&self, name: &str, reservation: NameReservation) {
        let record = self.name_record(name, self.cluster.now_ms() + BACKGROUND_TIMEOUT_MS);
        let version = reservation.record_version;
        let result = match reservation.previous_record {
            Some(previous) => {
                record.compare_and_set(Some(version), previous.encode()).await.map(drop)
            }
            None => record.delete(Condition::VersionIn(vec![version])).await,
        };
        if let Err(error) = result {
            tracing::warn!(table = name, %error, "failed to cancel a table name reservation");
        }
    }

    /// Releases the name of a dropped table, unless a table created later has already reserved that
    /// name.
    pub(crate) async fn release_name(
        &self,
        name: &str,
        incarnation: u64,
    ) -> Result<(), AdminError> {
        if !self.cluster.machine().has_strict_groups() {
            return Ok(());
        }
        let deadline_ms = self.cluster.now_ms() + BACKGROUND_TIMEOUT_MS;
        let released_record = NameRecord { incarnation, definition: None };
        for _ in 0..MAX_CAS_ATTEMPTS {
            let version = match self.read_name_record(name, deadline_ms).await? {
                None => None,
                Some((_, record))
                    if record.incarnation > incarnation || record == released_record =>
                {
                    return Ok(());
                }
                Some((version, _)) => Some(version),
            };
            let new_version = self
                .name_record(name, deadline_ms)
                .compare_and_set(version, released_record.encode())
                .await?;
            if new_version.is_some() {
                return Ok(());
            }
        }
        Err(AdminError::Rejected(NodeRejection::Overloaded))
    }

    /// Reads a table name's record and its version. Returns `None` if there is no record.
    async fn read_name_record(
        &self,
        name: &str,
        deadline_ms: u64,
    ) -> Result<Option<(Version, NameRecord)>, AdminError> {
        let Some(item) = self.name_record(name, deadline_ms).get().await? else { return Ok(None) };
        Ok(Some((item.version, NameRecord::decode(&item).map_err(AdminError::TableName)?)))
    }

    fn name_record(&self, name: &str, deadline_ms: u64) -> SystemRecord<'_> {
        self.requests
            .strict()
            .record(SystemTable::TableNames, name)
            .with_timeout_ms(self.remaining_ms(deadline_ms))
    }
}
