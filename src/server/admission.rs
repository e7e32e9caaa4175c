//! The admission check: before a node writes to its data directory, it queries its peers to verify
//! that it may join with that directory's identity and state. The check repeats periodically while
//! the node runs.
//!
//! The cluster crate makes the decision; this module performs the I/O.
//!
//! Guarantees: a rejected start leaves the data directory unchanged and gives the same result every
//! time. If the decision changes, the running node is stopped and goes through admission again.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kinfold_base::clock::{Clock, SeededRng};
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_cluster::membership::admission::{
    AdmissionCheck, AdmissionDecision, ProcessInstance, QueryOutcomes, StoredIdentity,
    has_found_cluster,
};
use kinfold_cluster::membership::startup::{DataDirState, ItemsAction, StartupPlan};
use kinfold_cluster::membership::{
    BootstrapOptions, MemberStatus, MembershipFault, MembershipRecord, NodeIdentity, StartupPhase,
};
use kinfold_node::Node;
use kinfold_protocol::effect::Address;
use kinfold_protocol::format;
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_store::sqlite;
use kinfold_transport::http::{self, peer_report};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::connections::ConnectionRouter;
use super::peer_gate::AdmissionStatus;
use super::placeholder::StartupPlaceholder;
use super::secrets::NodeSecrets;
use super::{host, sole_replicas, unfinished_import};
use crate::config::Config;

/// Store metadata key for the path and inode at which the data directory was created.
pub const DIR_LOCATION_RECORD: &str = "place";
/// Store metadata key for the format version of the release that created the data directory.
/// Release 0.8 does not check the `Host` header if it is missing.
pub const INITIAL_FORMAT_RECORD: &str = "born";
/// Store metadata key for the id and name of a cluster created from a copied data directory with
/// `--as-new-cluster`.
pub const FORKED_CLUSTER_RECORD: &str = "apart";
/// Delay before a starting node asks its peers again whether it may join the cluster, after a
/// temporary rejection.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval at which a running node rechecks with its peers that it may stay in the
/// cluster. A change must be noticed within seconds, but each check opens a connection.
const MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster that was created from a copied data directory with `--as-new-cluster`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ForkedCluster {
    pub cluster: ClusterId,
    pub name: String,
}

/// The state from which a node starts once its peers have confirmed that it may join the cluster.
pub struct StartupState {
    /// Membership state that overrides the record in the store, if set.
    pub membership: Option<MembershipRecord>,
    /// The configured seeds, with aliases of this node replaced by its advertised address.
    pub seeds: Vec<Address>,
    /// Whether a peer reported that it belongs to a cluster.
    pub has_found_cluster: bool,
    pub bootstrap_options: BootstrapOptions,
    /// Whether the data directory is older than the state that peers last saw from this node.
    pub is_data_dir_stale: bool,
    /// Whether the node's Raft state was kept, and not set aside as an old copy.
    pub keeps_strict_tables: bool,
    pub forked_cluster: Option<ForkedCluster>,
    /// The node's identity and membership state as read from the data directory at startup, for
    /// comparison with its peers' records.
    pub stored_identity: Option<StoredIdentity>,
    /// The metadata records to store before the node contacts a peer.
    pub records: Vec<(&'static str, Vec<u8>)>,
    pub original_dir_location: String,
}

/// Metadata read from the data directory before the store is opened.
struct DataDir {
    state: DataDirState,
    forked_cluster: Option<ForkedCluster>,
    /// The path and inode at which the data directory was created, if recorded.
    original_dir_location: Option<String>,
    current_dir_location: String,
}

/// Checks with peers whether this node may join the cluster, at startup and periodically
/// afterwards.
pub struct AdmissionController {
    config: Config,
    secrets: Arc<NodeSecrets>,
    identity: NodeIdentity,
    peer_identity: http::TransportIdentity,
    clock: Arc<dyn Clock>,
    incarnation: ProcessInstance,
    /// The result of a periodic check of whether this node may stay in the cluster. Applied once
    /// the running node has stopped.
    pending_decision: Option<AdmissionDecision>,
    /// See [`AdmissionCheck::disk_was_full`]. Outlives the marker file, because a peer may report
    /// the outdated lease only after the node has started.
    disk_was_full: bool,
}

/// Returns `path#inode` for a directory, to detect copies: a copied directory has a different path
/// or inode.
fn dir_location(dir: &Path) -> String {
    let path = dir.canonicalize().or_else(|_| std::path::absolute(dir));
    let path = path.unwrap_or_else(|_| dir.to_owned());
    let inode = std::fs::metadata(dir).map_or(0, |metadata| metadata.ino());
    format!("{}#{inode}", path.display())
}

fn read_data_dir(dir: &Path) -> anyhow::Result<DataDir> {
    let dir_error = || format!("cannot use the data directory {}", dir.display());
    unfinished_import::check_none(dir).with_context(dir_error)?;
    sole_replicas::recover(dir).with_context(dir_error)?;
    let records = sqlite::peek_metadata(dir)?;
    let membership = records.get(MEMBERSHIP_RECORD).map(|bytes| {
        Machine::decode_membership_record(bytes)
            .with_context(|| format!("the membership record in {} cannot be used", dir.display()))
    });
    let record_text = |name| records.get(name).and_then(|bytes| std::str::from_utf8(bytes).ok());
    let mut state = DataDirState::new(
        membership.transpose()?,
        |name| records.get(name).cloned(),
        sqlite::has_disk_full_marker(dir),
    );
    state.file_lag_us = sqlite::peek_missed_time_us(dir)?;
    Ok(DataDir {
        state,
        forked_cluster: record_text(FORKED_CLUSTER_RECORD)
            .and_then(|record_text| serde_json::from_str(record_text).ok()),
        original_dir_location: record_text(DIR_LOCATION_RECORD).map(str::to_owned),
        current_dir_location: dir_location(dir),
    })
}

impl DataDir {
    /// Turns a copied data directory into a new cluster. Returns false if the directory was already
    /// forked under `name`.
    fn fork_cluster(&mut self, name: &str) -> anyhow::Result<bool> {
        let cluster = self.state.membership.as_ref().and_then(|membership| membership.cluster);
        let is_same_fork =
            |fork: &ForkedCluster| fork.name == name && Some(fork.cluster) == cluster;
        if self.forked_cluster.as_ref().is_some_and(is_same_fork) {
            return Ok(false);
        }
        let was_forked =
            self.state.membership.as_mut().is_some_and(|membership| membership.fork_cluster(name));
        anyhow::ensure!(
            was_forked,
            "--as-new-cluster {name} requires a copy of a node's data directory, but this \
             directory belongs to no cluster; omit the option, or check data_dir"
        );
        let cluster = self.state.membership.as_ref().and_then(|membership| membership.cluster);
        self.forked_cluster =
            cluster.map(|cluster| ForkedCluster { cluster, name: name.to_owned() });
        Ok(true)
    }

    /// Returns the name of the recorded member at `address`.
    fn member_name(&self, address: &Address) -> Option<Arc<str>> {
        let mut members = self.state.membership.as_ref()?.members.iter();
        members.find(|member| member.address == *address).map(|member| member.name.clone())
    }

    fn is_forked(&self) -> bool {
        let cluster = self.state.membership.as_ref().and_then(|membership| membership.cluster);
        self.forked_cluster.as_ref().is_some_and(|fork| Some(fork.cluster) == cluster)
    }
}

impl AdmissionController {
    /// Creates the admission controller for a node that listens on `listen_address`.
    pub fn new(
        config: &Config,
        secrets: Arc<NodeSecrets>,
        listen_address: SocketAddr,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let address = config.node.advertised_address(listen_address);
        let identity = NodeIdentity {
            name: config.node.name.clone(),
            node: NodeId::from_name(&config.node.name),
            address: address.clone(),
            weight_milli: (config.node.weight * 1000.0).round() as u32,
            zone: config.node.zone.clone(),
            wire_version: format::NEWEST,
            seeds: config.node.seeds_or_self(listen_address),
            partitions: config.cluster.partitions,
            replicas: config.cluster.replicas,
        };
        let incarnation = ProcessInstance {
            id: SeededRng::from_system().next_u64(),
            moved: false,
            began_us: clock.now().wall_us,
        };
        AdmissionController {
            config: config.clone(),
            peer_identity: secrets.identity(&config.node.name, &address),
            secrets,
            identity,
            clock,
            incarnation,
            pending_decision: None,
            disk_was_full: false,
        }
    }

    /// Returns the node's cluster secrets and TLS certificate.
    pub fn secrets(&self) -> &Arc<NodeSecrets> {
        &self.secrets
    }

    /// Starts the placeholder node and routes new connections to it.
    pub fn open_placeholder<'a>(&self, router: &'a ConnectionRouter) -> StartupPlaceholder<'a> {
        StartupPlaceholder::open(&self.identity, router, self.clock.clone(), self.secrets.clone())
    }

    /// Returns the node's identity with its seed list replaced by `seeds`.
    pub fn identity(&self, seeds: &[Address]) -> NodeIdentity {
        NodeIdentity { seeds: seeds.to_vec(), ..self.identity.clone() }
    }

    /// Returns the status that this node reports to peers that are checking whether they may join
    /// the cluster.
    pub fn admission_status(&self) -> AdmissionStatus {
        AdmissionStatus {
            incarnation: self.incarnation,
            expected_cluster: None,
            expected_origin: None,
        }
    }

    fn admission_check<'a>(
        &'a self,
        stored_identity: Option<&'a StoredIdentity>,
        is_forked: bool,
        is_serving: bool,
    ) -> AdmissionCheck<'a> {
        AdmissionCheck {
            identity: &self.identity,
            process: self.incarnation,
            stored_identity,
            is_forked,
            disk_was_full: self.disk_was_full,
            tombstone_grace_us: self.config.cluster.reap_after.as_micros() as u64,
            now_us: self.clock.now().wall_us,
            is_serving,
        }
    }

    /// Waits until the node may join the cluster, and prepares its data directory. Never returns if
    /// the rejection is permanent.
    pub async fn wait_for_admission(
        &mut self,
        placeholder: &mut StartupPlaceholder<'_>,
    ) -> anyhow::Result<StartupState> {
        let dir = self.config.node.data_dir.clone();
        let mut dir_state = host::spawn_blocking(move || read_data_dir(&dir)).await??;
        if let Some(membership) = &dir_state.state.membership {
            self.secrets.observe_min_format_version(membership.catalog.min_format_version());
        }
        let was_dir_moved = dir_state
            .original_dir_location
            .as_ref()
            .is_some_and(|original_location| *original_location != dir_state.current_dir_location);
        self.incarnation.moved = was_dir_moved;
        self.disk_was_full |= dir_state.state.disk_was_full;
        dir_state.state.disk_was_full = self.disk_was_full;
        let mut is_newly_forked = false;
        if let Some(name) = self.config.node.as_new_cluster.clone() {
            is_newly_forked = dir_state.fork_cluster(&name)?;
        }
        let stored_identity = dir_state.state.stored_identity();
        let removed_membership = dir_state.state.membership.clone().filter(|membership| {
            let is_removed =
                |stored_identity: &StoredIdentity| stored_identity.status == MemberStatus::Removed;
            membership.node == self.identity.node
                && stored_identity.as_ref().is_some_and(is_removed)
        });
        let was_removed = removed_membership.is_some();
        let expected_cluster =
            stored_identity.as_ref().and_then(|stored_identity| stored_identity.cluster);
        if let Some(membership) = removed_membership {
            placeholder.report_removal(&self.identity, membership).await;
        }
        let origin = dir_state.state.origin();
        let status = AdmissionStatus {
            incarnation: self.incarnation,
            expected_cluster,
            expected_origin: origin.clone(),
        };
        placeholder.serve_admission_queries(status.clone());
        // Report why the node may not join the cluster, unless the node has left or was removed:
        // such a node already reports its removal.
        let report_rejection = |fault: MembershipFault| {
            if !was_removed {
                placeholder.report_rejection(fault);
            }
        };
        let is_forked = dir_state.is_forked();
        let admission_check = self.admission_check(stored_identity.as_ref(), is_forked, false);
        if !was_removed && !admission_check.initial_addresses().is_empty() {
            placeholder.report_phase(StartupPhase::QueryingPeers);
        }
        let (decision, responses) =
            self.wait_until_admitted(&dir_state, is_forked, report_rejection).await;
        placeholder.report_starting();
        let admission_check = self.admission_check(None, false, false);
        let self_aliases: Vec<Address> =
            admission_check.own_address_aliases(&responses).cloned().collect();
        let seeds = self.resolve_seed_aliases(&self_aliases);
        let plan = dir_state.state.plan_startup(&decision).expect("the node was admitted");
        if let Some(membership) = &dir_state.state.membership
            && expected_cluster.is_some()
        {
            placeholder.serve_early_queries(status, membership.members.clone());
        }
        self.execute_plan(plan, &decision).await?;
        let overrides_membership = is_newly_forked || plan.items == ItemsAction::Rebuild;
        let mut startup_state = StartupState {
            records: dir_state.state.startup_records(),
            membership: dir_state.state.membership.take().filter(|_| overrides_membership),
            seeds,
            has_found_cluster: has_found_cluster(&responses),
            bootstrap_options: BootstrapOptions {
                require_all_seeds: self.config.node.require_all_seeds,
                origin,
            },
            is_data_dir_stale: plan.has_lost_data(),
            keeps_strict_tables: plan.keeps_strict_tables,
            forked_cluster: dir_state.forked_cluster.take().filter(|_| is_forked),
            stored_identity,
            original_dir_location: dir_state
                .original_dir_location
                .take()
                .unwrap_or(dir_state.current_dir_location),
        };
        if let Some(stored_identity) =
            startup_state.stored_identity.as_mut().filter(|_| startup_state.is_data_dir_stale)
        {
            // Clear the stored heartbeat lease, which peers found outdated, so that later checks do
            // not report the data directory as stale again.
            stored_identity.lease = None;
        }
        Ok(startup_state)
    }

    /// Queries peers until this node may join the cluster, and returns the decision and the peers'
    /// responses. Logs and reports each new rejection reason.
    async fn wait_until_admitted(
        &mut self,
        dir: &DataDir,
        is_forked: bool,
        report_rejection: impl Fn(MembershipFault),
    ) -> (AdmissionDecision, QueryOutcomes) {
        let stored_identity = dir.state.stored_identity();
        let stored_identity = stored_identity.as_ref();
        let mut responses = QueryOutcomes::new();
        let mut last_reported_fault = None;
        loop {
            let pending_decision = self.pending_decision.take();
            let admission_check = self.admission_check(stored_identity, is_forked, false);
            let decision = match pending_decision {
                Some(decision) => decision,
                None => {
                    query_peers(
                        &self.peer_identity,
                        &admission_check,
                        admission_check.initial_addresses(),
                        &mut responses,
                    )
                    .await
                }
            };
            let (mut fault, is_temporary) = match decision {
                AdmissionDecision::Wait(fault) => (fault, true),
                AdmissionDecision::Reject(fault) => (fault, false),
                decision => return (decision, responses),
            };
            if let MembershipFault::PeerTooOld { name: name @ None, address } = &mut fault {
                *name = dir.member_name(address);
            }
            if last_reported_fault.as_ref() != Some(&fault) {
                tracing::error!(node = %self.identity.name, "{fault}");
                report_rejection(fault.clone());
                last_reported_fault = Some(fault);
            }
            if !is_temporary {
                std::future::pending::<()>().await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            responses.clear();
        }
    }

    /// Returns the seed addresses, replacing any that refer to this node with this node's
    /// advertised address.
    fn resolve_seed_aliases(&self, aliases: &[Address]) -> Vec<Address> {
        let canonicalize = |seed: &Address| {
            if aliases.contains(seed) { self.identity.address.clone() } else { seed.clone() }
        };
        self.identity.seeds.iter().map(canonicalize).collect()
    }

    /// Moves outdated data into a subdirectory.
    async fn execute_plan(
        &self,
        plan: StartupPlan,
        decision: &AdmissionDecision,
    ) -> anyhow::Result<()> {
        let node = &self.identity.name;
        let dir = self.config.node.data_dir.clone();
        match plan.items {
            ItemsAction::Keep => {}
            ItemsAction::Resync => {
                tracing::warn!(
                    %node,
                    "data directory is older than its peers expect (it is an older copy); rebuilding from peers, no action needed"
                );
                if !plan.keeps_strict_tables {
                    self.quarantine_strict_data().await?;
                }
            }
            ItemsAction::Rebuild => {
                let name = format!("outdated-{:016x}", self.incarnation.id);
                let AdmissionDecision::DiscardAndRebuild { staleness_us, kept } = decision else {
                    unreachable!("only an outdated directory is rebuilt");
                };
                if !kept.tables.is_empty() {
                    sole_replicas::mark(&dir, name.clone(), kept.clone())
                        .with_context(|| format!("cannot write to {}", dir.display()))?;
                }
                let aside = self.quarantine_data(&name).await?;
                tracing::error!(
                    %node, staleness_us, aside = %aside.display(),
                    "data directory predates tombstones that may have been purged. Its items are set aside and the node is rebuilding from peers; delete them when the rebuild has finished"
                );
                if plan.keeps_strict_tables {
                    host::spawn_blocking(move || sqlite::restore_strict_store(&dir, &aside))
                        .await??;
                }
            }
        }
        Ok(())
    }

    async fn quarantine_data(&self, name: &str) -> anyhow::Result<PathBuf> {
        let (dir, name) = (self.config.node.data_dir.clone(), name.to_owned());
        Ok(host::spawn_blocking(move || sqlite::archive_store(&dir, &name)).await??)
    }

    /// Moves the strict-table data into a subdirectory, so that the node rejoins its Raft groups as
    /// a new member. With stale data, the node would vote as if it had never seen writes that it
    /// acknowledged.
    async fn quarantine_strict_data(&self) -> anyhow::Result<()> {
        let dir = self.config.node.data_dir.clone();
        let name = format!("outdated-strict-{:016x}", self.incarnation.id);
        let quarantine_dir =
            host::spawn_blocking(move || sqlite::archive_strict_store(&dir, &name));
        if let Some(quarantine_dir) = quarantine_dir.await?? {
            tracing::warn!(
                node = %self.identity.name, aside = %quarantine_dir.display(),
                "the older copy of strict tables is set aside; delete it when `kinfold cluster status` shows that they are fully replicated"
            );
        }
        Ok(())
    }

    /// Periodically checks with peers that this node may stay in the cluster. Returns when the node
    /// must stop and repeat its startup check.
    pub async fn monitor_admission(&mut self, node: &Node, startup_state: &StartupState) {
        let mut rng = SeededRng::from_system();
        let interval = self.config.cluster.gossip_interval.min(MAX_RECHECK_INTERVAL);
        loop {
            tokio::time::sleep(interval).await;
            if node.members.is_strict_outdated() {
                self.disk_was_full = false;
                self.pending_decision = Some(AdmissionDecision::Start { is_stale: true });
                return;
            }
            let stored_identity =
                node.members.identity_record(startup_state.stored_identity.as_ref());
            let identity = self.identity(&startup_state.seeds);
            let admission_check = AdmissionCheck {
                identity: &identity,
                ..self.admission_check(
                    Some(&stored_identity),
                    startup_state.forked_cluster.is_some(),
                    true,
                )
            };
            let mut addresses = admission_check.initial_addresses();
            if stored_identity.cluster.is_some() && !stored_identity.peer_addresses.is_empty() {
                // Query one random peer per round, which covers all peers over time.
                let peer_index = rng.next_u64() as usize % addresses.len().max(1);
                addresses = addresses.into_iter().skip(peer_index).take(1).collect();
            }
            let mut responses = QueryOutcomes::new();
            let mut decision =
                query_peers(&self.peer_identity, &admission_check, addresses, &mut responses).await;
            if decision != (AdmissionDecision::Start { is_stale: false }) {
                // A single peer may be wrong, so query all the others before stopping this node.
                let mut remaining_addresses = admission_check.initial_addresses();
                remaining_addresses.retain(|address| !responses.contains_key(address));
                decision = query_peers(
                    &self.peer_identity,
                    &admission_check,
                    remaining_addresses,
                    &mut responses,
                )
                .await;
            }
            let seed_is_self = admission_check.own_address_aliases(&responses).next().is_some();
            if stored_identity.cluster.is_none() && seed_is_self {
                tracing::info!("a seed address resolves to this node");
                return;
            }
            if decision != (AdmissionDecision::Start { is_stale: false }) {
                self.pending_decision = Some(decision);
                return;
            }
        }
    }
}

/// Queries peers until it is decided whether this node may join the cluster. Terminates because no
/// peer is queried twice and the number of queried peers is bounded.
async fn query_peers(
    peer_identity: &http::TransportIdentity,
    admission_check: &AdmissionCheck<'_>,
    mut addresses: Vec<Address>,
    responses: &mut QueryOutcomes,
) -> AdmissionDecision {
    let (cluster, checks_release) =
        (admission_check.local_cluster(), admission_check.waits_for_old_peers());
    loop {
        let mut queries = JoinSet::new();
        for address in addresses {
            let peer_identity = peer_identity.clone();
            queries.spawn(async move {
                let outcome = peer_report::request_peer_report(
                    &peer_identity,
                    &address,
                    cluster,
                    checks_release,
                )
                .await;
                (address, outcome)
            });
        }
        let new_responses: BTreeMap<_, _> = queries.join_all().await.into_iter().collect();
        responses.extend(new_responses);
        match admission_check.decide_admission(responses) {
            AdmissionDecision::QueryMore(next_addresses) => addresses = next_addresses,
            decision => return decision,
        }
    }
}
