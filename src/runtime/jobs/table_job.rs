//! Jobs that run once per revision of a table, and save their position after each step.
//!
//! Guarantees: after an error, a panic or a change of leader, a job resumes from its last completed
//! step. A former leader may overwrite the position with an older one, which only repeats work.
//!
//! A job that is not [leader-only](Policy::is_leader_only) runs once per [`Shard`], each with a position
//! of its own. A shard whose groups change with the layout starts again.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use anyhow::Context;
use kinfold_cluster::catalog::Table;
use kinfold_node::shards::Shard;
use kinfold_node::strict_client::SystemTable;
use kinfold_strict::request::Condition;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{Cluster, Job, JobProgress, Policy, Step};

/// Replaces the position of a job that has saved its completion. Release 0.5 cannot decode it, and
/// repeats the job.
const COMPLETED: &str = "completed";

/// A job for strict tables. The implementing type is its position, and the default is the start.
pub trait TableJob:
    Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
    /// See [`Job::NAME`].
    const NAME: &'static str;
    /// See [`Job::POLICY`].
    const POLICY: Policy = Policy::DEFAULT;

    /// Identifies the work that `table` needs, if any. The job starts again when this changes.
    fn revision(cluster: &Cluster, table: &Table) -> Option<String>;

    /// Like [`Job::step`], but the changes that a failed step makes to the position are discarded.
    fn step(
        &mut self,
        cluster: &Cluster,
        table: &Table,
    ) -> impl Future<Output = anyhow::Result<Step>> + Send;

    /// Returns whether [`Step::Done`] is saved for this revision of `table`. Otherwise the job runs
    /// again after each restart or failover.
    fn saves_completion(_table: &Table) -> bool {
        false
    }

    /// See [`Job::progress`].
    fn progress(&self, cluster: &Cluster, table: &Table) -> Option<JobProgress>;
}

/// Runs a [`TableJob`] as a [`Job`].
pub(crate) struct PerTable<J>(Cluster, PhantomData<J>);

/// The work for one table, or for one shard of it.
#[derive(Clone, PartialEq)]
pub(crate) struct TableTarget {
    name: Arc<str>,
    revision: String,
    shard: Option<Arc<Shard>>,
}

/// Returns a key that is unique for a table's shard. Table names contain no slash.
pub(crate) fn shard_key(table: &str, shard: Option<&Shard>) -> String {
    shard.map_or_else(|| table.to_owned(), |shard| format!("{table}/{}", shard.name))
}

/// A position, and the one that its record has.
pub(crate) struct Positions<J> {
    current: J,
    saved: J,
}

impl<J: TableJob> PerTable<J> {
    pub fn new(cluster: Cluster) -> Self {
        PerTable(cluster, PhantomData)
    }

    fn revision(&self, table: &Table) -> Option<String> {
        let revision = J::revision(&self.0, table)?;
        // `kinfold cluster recover` removes members, and may lose writes that a position covers.
        Some(format!("{:016x}/{}/{revision}", table.id.0, self.0.removed_member_count()))
    }

    /// Returns the table's current definition, or `None` if the target is outdated.
    fn table(&self, target: &TableTarget) -> Option<Arc<Table>> {
        let table = self.0.tables().get(&target.name)?.clone();
        (self.revision(&table)? == target.revision).then_some(table)
    }
}

impl<J: TableJob> Job for PerTable<J> {
    const NAME: &'static str = J::NAME;
    const POLICY: Policy = J::POLICY;
    type Target = TableTarget;
    type State = Option<Positions<J>>;

    fn targets(&self) -> BTreeMap<String, Self::Target> {
        let tables = self.0.tables();
        let revisions =
            tables.values().filter_map(|table| Some((&table.name, self.revision(table)?)));
        let revisions: Vec<(&Arc<str>, String)> = revisions.collect();
        let shards = if J::POLICY.is_leader_only || revisions.is_empty() {
            vec![None]
        } else {
            let local_shards = self.0.shards().into_iter().filter(|shard| shard.is_local);
            local_shards.map(|shard| Some(Arc::new(shard))).collect()
        };

        let mut targets = BTreeMap::new();
        for shard in shards {
            let adopted_shard = shard.as_deref().filter(|shard| &*shard.name != self.0.node_name());
            for (name, revision) in &revisions {
                let (name, revision, shard) = ((*name).clone(), revision.clone(), shard.clone());
                targets
                    .insert(shard_key(&name, adopted_shard), TableTarget { name, revision, shard });
            }
        }
        targets
    }

    async fn step(&self, target: &Self::Target, state: &mut Self::State) -> anyhow::Result<Step> {
        let Some(table) = self.table(target) else {
            return Ok(Step::Blocked("the table has changed".to_owned()));
        };
        // Records are keyed by name, so that those of dropped tables do not accumulate.
        let cluster = self.0.with_shard(target.shard.clone());
        let key = format!("{}/{}", J::NAME, shard_key(&target.name, cluster.shard()));
        let record = cluster.strict().record(SystemTable::JobPositions, key);
        let revision = &(&target.revision, cluster.shard().map(|shard| &shard.groups));
        let Positions { current, saved } = match state {
            Some(positions) => positions,
            None => {
                let item = record.get().await.context("failed to load the position")?;
                let position = item
                    .and_then(|item| serde_json::from_slice::<(Value, Value)>(&item.value).ok())
                    .filter(|(saved_revision, _)| *saved_revision == json!(revision))
                    .map_or(Value::Null, |(_, position)| position);
                if position == COMPLETED {
                    return Ok(Step::Done);
                }
                // Another release may have saved a position that this one cannot decode.
                let saved: J = serde_json::from_str(&position.to_string()).unwrap_or_default();
                state.insert(Positions { current: saved.clone(), saved })
            }
        };
        let saves_completion = J::saves_completion(&table);
        let mut next = current.clone();
        let step = next.step(&cluster, &table).await?;
        if step == Step::Done {
            if saves_completion {
                let value = serde_json::to_vec(&(revision, COMPLETED))?;
                // If this fails, for example on a full disk, the job merely runs again after a restart.
                let _ignored = record.put(value.into()).await;
            } else if *saved != J::default() {
                record.delete(Condition::None).await.context("failed to delete the position")?;
            }
            return Ok(step);
        }
        // Advance even if the position cannot be saved: the job may be freeing a full disk.
        *current = next;
        if current != saved {
            let value = serde_json::to_vec(&(revision, &*current))?;
            record.put(value.into()).await.context("failed to save the position")?;
            saved.clone_from(current);
        }
        Ok(step)
    }

    fn progress(&self, target: &Self::Target, state: &Self::State) -> Option<JobProgress> {
        let cluster = self.0.with_shard(target.shard.clone());
        state.as_ref()?.current.progress(&cluster, &*self.table(target)?)
    }
}
