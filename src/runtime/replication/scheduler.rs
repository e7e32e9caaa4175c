//! Assigns the replication workers to nodes, and keeps each node's view of them current.
//!
//! Workers are assigned to the live nodes by rendezvous hashing, which needs no leases and
//! therefore no writes. Nodes broadcast their progress and the version of their definitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_base::backoff::Backoff;
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Digest;
use kinfold_jobs::{Job, Policy, Step};
use kinfold_node::Node;
use tokio::time::sleep;

use super::definition::{Definitions, Mode, TableEntry, entries};
use super::status::Report;
use super::worker::{Worker, WorkerSpec};
use super::{Error, Replicator, active};

/// Interval at which workers are assigned and report their progress. Other nodes overstate the lag
/// by up to two intervals.
pub const TICK: Duration = Duration::from_millis(100);
/// Ticks between reports of all tables, from which a restarted node recovers the progress.
const TICKS_PER_FULL_REPORT: u64 = 20;
/// Time within which a new node receives a report if there are replications: the interval between
/// full reports, plus a margin.
pub const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between checks for a rotated cluster secret, which do no I/O.
const SECRET_CHECK_INTERVAL: Duration = Duration::from_secs(1);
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

/// The job that every node runs besides its workers.
pub struct Maintenance {
    pub replicator: Arc<Replicator>,
    pub node: Arc<Node>,
}

/// What [`Maintenance`] keeps current.
#[derive(Clone, PartialEq)]
pub enum Subject {
    /// The cached definitions, and the tombstone holds.
    Definitions,
    /// The progress that the nodes report to each other.
    Reports,
    /// The encryption of the source keys.
    SourceKeys,
}

/// The state of one [`Subject`].
#[derive(Default)]
pub struct MaintenanceState {
    /// Number of successful steps.
    tick: u64,
    /// At the last reload: whether definitions could exist, their version, the table count and the
    /// timeline.
    reloaded_for: (bool, u64, usize, u64),
}

impl Job for Maintenance {
    const NAME: &'static str = "replication_maintenance";
    // Reports must continue while the other two subjects wait for a quorum.
    const POLICY: Policy = Policy {
        is_leader_only: false,
        max_concurrent_steps: 3,
        backoff: Backoff::from_millis(100, 1_000),
        ..Policy::DEFAULT
    };
    type Target = Subject;
    type State = MaintenanceState;

    fn targets(&self) -> BTreeMap<String, Subject> {
        BTreeMap::from([
            ("definitions".into(), Subject::Definitions),
            ("reports".into(), Subject::Reports),
            ("source keys".into(), Subject::SourceKeys),
        ])
    }

    async fn step(&self, subject: &Subject, state: &mut MaintenanceState) -> anyhow::Result<Step> {
        let Maintenance { replicator, node } = self;
        match subject {
            Subject::Definitions => {
                let has_definitions = replicator.may_have_definitions(node).await;
                let inputs = (
                    has_definitions,
                    replicator.cached_definitions().1,
                    node.tables().len(),
                    node.cluster.timeline().id,
                );
                let is_outdated = replicator.cache().is_outdated || inputs != state.reloaded_for;
                if is_outdated || state.tick.is_multiple_of(TICKS_PER_RELOAD) {
                    replicator.reload(node, has_definitions).await?;
                    state.reloaded_for = inputs;
                }
            }
            Subject::Reports => {
                replicator.receive_reports(node);
                replicator.send_report(node, state.tick);
            }
            Subject::SourceKeys => {
                replicator.reencrypt_keys(node).await?;
                return Ok(Step::Idle(SECRET_CHECK_INTERVAL));
            }
        }
        state.tick += 1;
        Ok(Step::Idle(TICK))
    }
}

impl Replicator {
    /// Returns this node's workers by id, and records them for its reports. The caller must stop all
    /// other workers.
    pub(super) fn assign_workers(&self, node: &Node) -> BTreeMap<u64, WorkerSpec> {
        let (definitions, version) = self.cached_definitions();
        let members = if definitions.is_empty() || node.readiness.check().is_err() {
            BTreeMap::new()
        } else {
            node.cluster.serving_members()
        };
        let specs = self.worker_specs(node, &definitions, |entry| {
            owner(&members, entry.worker_id) == Some(node.name())
        });
        let mut cache = self.cache();
        cache.local_workers = specs.keys().copied().collect();
        cache.local_version = version;
        specs
    }

    /// Returns the workers for the selected tables, by id.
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
            // Failed standbys need a worker too, which ends an interrupted promotion.
            let standbys = replication.standby_tables(node);
            if let Some(first) = standbys.first().filter(|first| is_selected(first)) {
                groups.entry(first.worker_id).or_insert(standbys);
            }
            specs.extend(groups.into_iter().filter_map(|(id, entries)| {
                Some((id, WorkerSpec::new(self, node, name, replication, &entries)?))
            }));
        }
        specs
    }

    fn receive_reports(&self, node: &Node) {
        let now_us = node.cluster.cluster_time_us();
        for (peer, bytes) in node.replication.take_reports() {
            let Ok(report) = serde_json::from_slice::<Report>(&bytes) else { continue };
            let mut cache = self.cache();
            cache.is_outdated |= report.version > cache.version;
            cache.scheduled_versions.insert(peer, report.version);
            for (id, progress) in report.progress {
                cache.progress.entry(id).or_default().merge(progress, now_us);
            }
        }
    }

    /// Broadcasts the progress of this node's workers, and sometimes that of all tables.
    fn send_report(&self, node: &Node, tick: u64) {
        let mut cache = self.cache();
        let version = cache.local_version;
        let Some(definitions) = cache.definitions.clone().filter(|_| version > 0) else { return };
        let previous = cache.scheduled_versions.insert(NodeId::from_name(node.name()), version);
        let is_full = previous != Some(version)
            || !definitions.is_empty() && tick.is_multiple_of(TICKS_PER_FULL_REPORT);
        let tables = entries(&definitions)
            .filter(|entry| is_full || cache.local_workers.contains(&entry.worker_id));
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
        node.replication.broadcast_report(&bytes.into());
    }

    /// Waits briefly until all live nodes use the latest definitions, so that a replication has
    /// stopped when a request to pause or remove it returns.
    pub async fn wait_for_propagation(&self, node: &Node) {
        let version = self.cache().version;
        for _ in 0..MAX_PROPAGATION_TICKS {
            let is_current =
                |member: &NodeId| self.cache().scheduled_versions.get(member) >= Some(&version);
            if node.cluster.serving_members().keys().all(is_current) {
                return;
            }
            sleep(TICK).await;
        }
    }

    /// Reads the definitions, and updates this node's tombstone holds and the formats of linked sites.
    async fn reload(
        self: &Arc<Self>,
        node: &Arc<Node>,
        has_definitions: bool,
    ) -> Result<(), Error> {
        let definitions = if has_definitions { self.load(node).await?.0 } else { Arc::default() };
        let specs = self.worker_specs(node, &definitions, |entry| entry.mode == Mode::Active);
        let workers: Vec<Worker> =
            specs.into_values().map(|spec| Worker::new(self, node, spec)).collect();
        active::hold_tombstones(node, &workers).await;
        if has_definitions {
            active::record_linked_formats(node, &definitions).await?;
        }
        Ok(())
    }

    /// Encrypts the source keys under the current cluster secrets, if those have changed.
    async fn reencrypt_keys(&self, node: &Node) -> Result<(), Error> {
        let (cached, _) = self.cached_definitions();
        let has_keys = cached.values().any(|replication| replication.key.is_some());
        let Some(secrets) = self.secrets.as_ref().filter(|_| has_keys) else { return Ok(()) };
        let members = node.cluster.view().members.into_iter();
        let in_use: Vec<u32> =
            members.flat_map(|member| member.security_status.secret_fingerprints).collect();
        let reencrypt = |definitions: &mut Definitions| {
            let keys = definitions.values_mut().filter_map(|replication| replication.key.as_mut());
            keys.for_each(|key| key.reencrypt(&secrets.get(), &in_use));
            Ok::<(), Error>(())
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
