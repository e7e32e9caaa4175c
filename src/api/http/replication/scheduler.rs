//! The background tasks with which every node runs its share of the replication workers.
//!
//! Workers are assigned to the live nodes by rendezvous hashing, which needs no leases and
//! therefore no writes. Nodes broadcast their progress and the version of their definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Digest;
use kinfold_node::{Node, TaskFailures};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::definition::{Definitions, Mode, TableEntry, entries};
use super::status::Report;
use super::worker::{Worker, WorkerSpec};
use super::{Replicator, active, supervisor};
use crate::problem::Problem;

/// Interval at which workers are assigned and report their progress. Other nodes overstate the lag
/// by up to two intervals.
const TICK: Duration = Duration::from_millis(100);
/// Ticks between reports of all tables, from which a restarted node recovers the progress.
const TICKS_PER_FULL_REPORT: u64 = 20;
/// Ticks between checks for a rotated cluster secret, and between retries of a failed read.
const TICKS_PER_MAINTENANCE: u64 = 10;
/// Ticks between unconditional reads, which cover a node that crashed before it reported a change.
const TICKS_PER_RELOAD: u64 = 300;
/// Maximum number of ticks that a change waits for slow nodes, which apply it later.
const MAX_PROPAGATION_TICKS: u64 = 30;

/// Returns the name of the member that runs a worker, or `None` if there are no members.
pub fn owner(members: &BTreeMap<NodeId, Arc<str>>, worker_id: u64) -> Option<&str> {
    let score =
        |node: &NodeId| Digest::of([node.0, worker_id].map(u64::to_be_bytes).as_flattened());
    members.iter().max_by_key(|(node, _)| score(node)).map(|(_, name)| &**name)
}

/// A worker's task, which is aborted on drop.
struct RunningWorker {
    spec: WorkerSpec,
    task: JoinHandle<()>,
}

impl Drop for RunningWorker {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts and stops this node's workers, and sends and receives reports.
pub async fn run_workers(replicator: Arc<Replicator>) {
    let mut workers: BTreeMap<u64, RunningWorker> = BTreeMap::new();
    for tick in 0_u64.. {
        let Some(node) = replicator.next_tick().await else { return };
        replicator.receive_reports(&node);
        let (definitions, version) = replicator.cached_definitions();
        let members = if definitions.is_empty() || node.readiness().is_err() {
            BTreeMap::new()
        } else {
            node.serving_members()
        };
        let specs = replicator.worker_specs(&node, &definitions, |entry| {
            owner(&members, entry.worker_id) == Some(node.name())
        });
        // A task finishes only if it panics. It is then started again.
        workers
            .retain(|id, worker| specs.get(id) == Some(&worker.spec) && !worker.task.is_finished());
        for (id, spec) in specs {
            workers.entry(id).or_insert_with(|| {
                let worker = Worker::new(&replicator, &node, spec.clone());
                RunningWorker {
                    task: tokio::spawn(supervisor::supervise(worker, spec.is_paused)),
                    spec,
                }
            });
        }
        if version > 0 {
            replicator.send_report(&node, &definitions, version, &workers, tick);
        }
    }
}

/// Keeps this node's definitions, the encryption of source keys and the tombstone holds current.
pub async fn run_maintenance(replicator: Arc<Replicator>) {
    let mut failures = TaskFailures::new("replication_maintenance");
    let (mut next_reload, mut maintained) = (0, None);
    for tick in 0_u64.. {
        let Some(node) = replicator.next_tick().await else { return };
        if node.readiness().is_err() {
            continue;
        }
        let has_definitions = replicator.may_have_definitions(&node);
        let inputs =
            Some((has_definitions, replicator.cached_definitions().1, node.tables().len()));
        let is_outdated = replicator.cache().is_outdated;
        let result = if tick >= next_reload || is_outdated || inputs != maintained {
            let result = replicator.reload(&node, has_definitions).await;
            next_reload =
                tick + if result.is_ok() { TICKS_PER_RELOAD } else { TICKS_PER_MAINTENANCE };
            maintained = inputs;
            result
        } else if tick.is_multiple_of(TICKS_PER_MAINTENANCE)
            && next_reload > tick + TICKS_PER_MAINTENANCE
        {
            replicator.reencrypt_keys(&node).await
        } else {
            continue;
        };
        failures.record(&node, "all replications", &result.as_ref().map_err(Problem::detail));
    }
}

impl Replicator {
    /// Sleeps for one tick. Returns `None` if the node is shutting down.
    async fn next_tick(&self) -> Option<Arc<Node>> {
        sleep(TICK).await;
        self.node.upgrade().filter(|node| !node.is_shutting_down())
    }

    /// Returns the workers for the selected tables that have not failed, by id.
    fn worker_specs(
        &self,
        node: &Node,
        definitions: &Definitions,
        is_selected: impl Fn(&TableEntry) -> bool,
    ) -> BTreeMap<u64, WorkerSpec> {
        let mut specs = BTreeMap::new();
        for (name, replication) in definitions {
            let mut groups: BTreeMap<u64, Vec<&TableEntry>> = BTreeMap::new();
            for entry in &replication.tables {
                if entry.failure.is_none() && !entry.is_dropped(node) && is_selected(entry) {
                    groups.entry(entry.worker_id).or_default().push(entry);
                }
            }
            specs.extend(groups.into_iter().filter_map(|(id, entries)| {
                Some((id, WorkerSpec::new(self, node, name, replication, &entries)?))
            }));
        }
        specs
    }

    fn receive_reports(&self, node: &Node) {
        for (peer, bytes) in node.take_replication_reports() {
            let Ok(report) = serde_json::from_slice::<Report>(&bytes) else { continue };
            let mut cache = self.cache();
            cache.is_outdated |= report.version > cache.version;
            cache.scheduled_versions.insert(peer, report.version);
            for (id, progress) in report.progress {
                cache.progress.entry(id).or_default().merge(progress);
            }
        }
    }

    /// Broadcasts the progress of this node's workers, and sometimes that of all tables.
    fn send_report(
        &self,
        node: &Node,
        definitions: &Definitions,
        version: u64,
        workers: &BTreeMap<u64, RunningWorker>,
        tick: u64,
    ) {
        let mut cache = self.cache();
        let previous = cache.scheduled_versions.insert(NodeId::from_name(node.name()), version);
        let is_full = previous != Some(version)
            || !definitions.is_empty() && tick.is_multiple_of(TICKS_PER_FULL_REPORT);
        let tables =
            entries(definitions).filter(|entry| is_full || workers.contains_key(&entry.worker_id));
        let ids: BTreeSet<u64> = tables.map(|entry| entry.id).collect();
        if is_full {
            cache.progress.retain(|id, _| ids.contains(id));
        } else if ids.is_empty() {
            return;
        }
        let progress = ids.iter().filter_map(|id| Some((*id, cache.progress.get(id)?.clone())));
        let report = Report { version, progress: progress.collect() };
        drop(cache);
        let bytes = serde_json::to_vec(&report).expect("map keys are integers");
        node.broadcast_replication_report(&bytes.into());
    }

    /// Waits briefly until all live nodes use the latest definitions, so that a replication has
    /// stopped when a request to pause or remove it returns.
    pub(super) async fn wait_for_propagation(&self, node: &Node) {
        let version = self.cache().version;
        for _ in 0..MAX_PROPAGATION_TICKS {
            let is_current =
                |member: &NodeId| self.cache().scheduled_versions.get(member) >= Some(&version);
            if node.serving_members().keys().all(is_current) {
                return;
            }
            sleep(TICK).await;
        }
    }

    /// Reads the definitions, and updates this node's tombstone holds.
    async fn reload(
        self: &Arc<Self>,
        node: &Arc<Node>,
        has_definitions: bool,
    ) -> Result<(), Problem> {
        let definitions = if has_definitions { self.load(node).await?.0 } else { Arc::default() };
        if !definitions.is_empty() {
            node.require_replication_format().await?;
        }
        let specs = self.worker_specs(node, &definitions, |entry| entry.mode == Mode::Active);
        let workers: Vec<Worker> =
            specs.into_values().map(|spec| Worker::new(self, node, spec)).collect();
        active::hold_tombstones(node, &workers).await;
        Ok(())
    }

    /// Encrypts the source keys under the current cluster secrets, if those have changed.
    async fn reencrypt_keys(&self, node: &Node) -> Result<(), Problem> {
        let (cached, _) = self.cached_definitions();
        let has_keys = cached.values().any(|replication| replication.key.is_some());
        let Some(secrets) = self.secrets.as_ref().filter(|_| has_keys) else { return Ok(()) };
        let members = node.cluster_view().members.into_iter();
        let in_use: Vec<u32> =
            members.flat_map(|member| member.security_status.secret_fingerprints).collect();
        let reencrypt = |definitions: &mut Definitions| {
            let keys = definitions.values_mut().filter_map(|replication| replication.key.as_mut());
            keys.for_each(|key| key.reencrypt(&secrets.get(), &in_use));
            Ok::<(), Problem>(())
        };
        let mut reencrypted = (*cached).clone();
        reencrypt(&mut reencrypted)?;
        if reencrypted != *cached {
            self.update(node, reencrypt).await?;
            tracing::info!("re-encrypted the source keys of replications");
        }
        Ok(())
    }
}
