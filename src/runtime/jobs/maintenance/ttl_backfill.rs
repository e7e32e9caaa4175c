//! Updates the expiry times of a DynamoDB table's items after its TTL setting has changed.
//!
//! Guarantees: no item is deleted under an earlier setting, because Raft leaders check the current
//! one. An item that cannot be updated does not stop the scan. It is retried afterwards, and the job
//! fails for as long as the item does.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use kinfold_attributes::item_write::{ItemWrite, ReturnValues, WriteAction};
use kinfold_attributes::json::parse_item;
use kinfold_attributes::schema::Schema;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::Table;
use kinfold_node::shards::Shard;
use kinfold_node::strict_client::{
    GroupPage, Pager, SystemRecord, SystemTable, background_request,
};
use kinfold_strict::request::{Condition, Rejection, RequestKind, Response, WriteOutcome};
use serde::{Deserialize, Serialize};

use crate::table_job::shard_key;
use crate::{Cluster, JobProgress, Policy, Step, TableJob};

/// Time after a TTL setting change during which writes may still use the old setting. Expiry times
/// are updated immediately, and again after this delay.
const TTL_PROPAGATION_US: u64 = 15_000_000;
/// Number of items checked per step: enough to share commits.
const BATCH_SIZE: usize = 256;

/// The position of the job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TtlBackfill {
    pager: Option<Pager>,
    /// Whether the scan began after the setting had reached all nodes.
    is_final: bool,
    /// The groups with items that the first scan could not update.
    failed_groups: BTreeSet<Partition>,
    /// Whether `pager` is the second scan, which covers those groups.
    is_retry: bool,
}

fn has_propagated(cluster: &Cluster, schema: &Schema) -> bool {
    cluster.now_us() > schema.expiry_changed_us + TTL_PROPAGATION_US
}

impl TableJob for TtlBackfill {
    const NAME: &'static str = "ttl_backfill";
    const POLICY: Policy = Policy { is_leader_only: false, ..Policy::DEFAULT };

    fn revision(cluster: &Cluster, Table { definition, .. }: &Table) -> Option<String> {
        let schema = definition.schema.as_ref().filter(|schema| schema.expiry_changed_us > 0)?;
        (definition.restoring.is_none() && definition.standby.is_none())
            .then(|| format!("{}/{}", schema.expiry_changed_us, has_propagated(cluster, schema)))
    }

    async fn step(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let schema = table.definition.schema.as_ref().context("not a DynamoDB table")?;
        let markers = Markers { cluster, table, changed_us: schema.expiry_changed_us };
        let Some(pager) = &mut self.pager else {
            // Read the shard's marker first, because it is deleted after the table's is written.
            if markers.is_set(cluster.shard()).await? {
                return markers.combine_shards().await.map(|()| Step::Done);
            }
            self.is_final = has_propagated(cluster, schema);
            self.pager = Some(Pager::for_table(table.id, cluster.groups()));
            return Ok(if markers.is_set(None).await? { Step::Done } else { Step::Continue });
        };
        let pages =
            pager.next(cluster.strict(), cluster.batch_options(table, pager, BATCH_SIZE)).await?;
        for (group, error) in update_items(cluster, schema, pages).await? {
            if self.is_retry {
                bail!(error);
            }
            self.failed_groups.insert(group);
        }
        if pager.is_done() {
            *pager = Pager::for_table(table.id, std::mem::take(&mut self.failed_groups));
            self.is_retry = true;
        }
        if !pager.is_done() {
            return Ok(Step::Continue);
        }
        if self.is_final {
            markers.set(cluster.shard()).await?;
            markers.combine_shards().await?;
        }
        Ok(Step::Done)
    }

    fn progress(&self, cluster: &Cluster, _: &Table) -> Option<JobProgress> {
        Some(cluster.scan_progress(self.pager.as_ref()?, 0, 1))
    }
}

/// The records that say that a shard, or with `None` the whole table, has the current TTL setting.
struct Markers<'a> {
    cluster: &'a Cluster,
    table: &'a Table,
    changed_us: u64,
}

impl Markers<'_> {
    fn record(&self, shard: Option<&Shard>) -> SystemRecord<'_> {
        self.cluster.strict().record(SystemTable::TtlBackfills, shard_key(&self.table.name, shard))
    }

    fn value(&self, shard: Option<&Shard>) -> Vec<u8> {
        let mut value = [self.table.id.0, self.changed_us].map(u64::to_be_bytes).concat();
        let groups = shard.into_iter().flat_map(|shard| &shard.groups);
        value.extend(groups.flat_map(|group| group.0.to_be_bytes()));
        value
    }

    async fn is_set(&self, shard: Option<&Shard>) -> Result<bool, Rejection> {
        Ok(self.record(shard).get().await?.is_some_and(|marker| marker.value == self.value(shard)))
    }

    async fn set(&self, shard: Option<&Shard>) -> Result<(), Rejection> {
        self.record(shard).put(self.value(shard).into()).await
    }

    /// Replaces the markers of the shards with that of the table, once all are set. Otherwise the next
    /// change of the layout would repeat the job.
    async fn combine_shards(&self) -> anyhow::Result<()> {
        let shards = self.cluster.shards();
        ensure!(!shards.is_empty(), "the node has no Raft groups");
        for shard in &shards {
            if !self.is_set(Some(shard)).await? {
                return Ok(());
            }
        }
        self.set(None).await?;
        for shard in &shards {
            self.record(Some(shard)).delete(Condition::None).await?;
        }
        Ok(())
    }
}

/// Corrects the expiry times in `pages`. Returns the group and the error of each item that failed.
async fn update_items(
    cluster: &Cluster,
    schema: &Schema,
    pages: Vec<GroupPage>,
) -> Result<Vec<(Partition, String)>, Rejection> {
    let write = ItemWrite {
        schema: schema.shape.clone(),
        condition: None,
        action: WriteAction::RecomputeExpiry,
        return_values: ReturnValues::Nothing,
        returns_capacity: false,
    };
    let (write, now_us) = (RequestKind::DynamoDbWrite(write.encode().into()), cluster.now_us());
    let mut requests = Vec::new();
    for page in pages {
        let outdated = page.items.into_iter().filter(|(_, item)| {
            !parse_item(&item.value).is_ok_and(|attributes| {
                schema.shape.has_correct_expiry(&attributes, item.expires_at_us, now_us)
            })
        });
        requests
            .extend(outdated.map(|(key, _)| background_request(page.group, key, write.clone())));
    }
    let mut failures = Vec::new();
    for (response, request) in
        cluster.strict().execute(requests.clone()).await.into_iter().zip(requests)
    {
        let reason = match response {
            Response::Written {
                outcome: WriteOutcome::OperationRejected { reason, .. }, ..
            } => reason.to_string(),
            Response::Rejected(
                rejection @ (Rejection::ValueRejected(_) | Rejection::ModuleFailed(_)),
            ) => rejection.to_string(),
            Response::Rejected(rejection) => return Err(rejection),
            _ => continue,
        };
        // The status omits the key, because it needs no permission to read the table.
        tracing::debug!(key = ?request.key, reason, "failed to update an item's expiry time");
        let group = request.partition;
        failures
            .push((group, format!("an item in partition {} cannot be updated: {reason}", group.0)));
    }
    Ok(failures)
}
