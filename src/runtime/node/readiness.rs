//! Readiness checks, draining and graceful shutdown.
//!
//! Guarantees: a node that directs clients elsewhere still serves the requests it receives. Once
//! shutdown starts, it rejects new requests and finishes those in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kinfold_cluster::config_file::Declaration;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::message::Rejection;

use crate::config_file::ConfigStatus;
use crate::{AdminError, ClusterState};

/// The reason why a node is not ready for clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReadyError {
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("creating the tables of the config file")]
    CreatingTables,
    #[error(
        "the node was drained: `kinfold cluster drain --end`, with its --endpoint, marks it ready again"
    )]
    Drained,
    /// The creation of a table from the config file is deferred, for this reason.
    #[error("{0}")]
    TableDeferred(String),
    #[error(transparent)]
    Cluster(#[from] kinfold_protocol::ReadinessError),
}

/// Decides whether the node serves requests, and whether clients should use it.
pub struct Readiness {
    cluster: Arc<ClusterState>,
    pub(crate) config_status: Arc<ConfigStatus>,
    is_shutting_down: AtomicBool,
    /// Whether clients are directed to other nodes because shutdown is imminent. Requests are still
    /// served.
    shutdown_announced: AtomicBool,
    /// Whether an operator has drained the node, which directs clients to other nodes.
    is_drained: AtomicBool,
}

impl Readiness {
    pub(crate) fn new(cluster: &Arc<ClusterState>) -> Arc<Self> {
        Arc::new(Readiness {
            cluster: cluster.clone(),
            config_status: Arc::default(),
            is_shutting_down: AtomicBool::default(),
            shutdown_announced: AtomicBool::default(),
            is_drained: AtomicBool::default(),
        })
    }

    /// Succeeds if the node can serve requests. Otherwise returns the reason.
    pub fn check(&self) -> Result<(), NotReadyError> {
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return Err(NotReadyError::ShuttingDown);
        }
        self.cluster.machine().readiness()?;
        if self.config_status.is_initializing() {
            Err(NotReadyError::CreatingTables)
        } else {
            Ok(())
        }
    }

    /// Succeeds if an unknown table can safely be reported as nonexistent. Otherwise returns the
    /// reason that the catalog may be incomplete.
    pub fn check_catalog_complete(&self) -> Result<(), NotReadyError> {
        self.check()?;
        let reason = self.config_status.deferred_table(&self.cluster.catalog());
        reason.map_or(Ok(()), |reason| Err(NotReadyError::TableDeferred(reason)))
    }

    /// Returns what config files have last declared for the table `name`.
    pub fn table_declaration(&self, name: &str) -> Declaration {
        self.config_status.declaration(&self.cluster.catalog(), name)
    }

    /// Returns why the config file's table `name` is not created yet, if that is still expected.
    pub fn blocked_table_reason(&self, name: &str) -> Option<String> {
        self.config_status.pending_table(name, &self.cluster.catalog())
    }

    /// Succeeds if the node has joined a cluster, and therefore has its tables, modules and access
    /// keys. Otherwise returns the reason.
    pub fn check_joined(&self) -> Result<(), NotReadyError> {
        let machine = self.cluster.machine();
        if machine.membership().cluster().is_some() { Ok(()) } else { Ok(machine.readiness()?) }
    }

    /// Succeeds if load balancers should send clients to this node. Otherwise returns the reason.
    pub fn check_for_load_balancer(&self) -> Result<(), NotReadyError> {
        if self.shutdown_announced.load(Ordering::Relaxed) {
            return Err(NotReadyError::ShuttingDown);
        }
        // Check health before the drain flag, so that a drained node that has left the cluster
        // reports its departure instead of only "drained".
        self.serving_health()?;
        if self.is_drained.load(Ordering::Relaxed) {
            return Err(NotReadyError::Drained);
        }
        Ok(())
    }

    /// Succeeds if the node is fit to receive clients, ignoring an operator's drain or an announced
    /// shutdown.
    pub(crate) fn serving_health(&self) -> Result<(), NotReadyError> {
        self.check()?;
        Ok(self.cluster.machine().traffic_readiness()?)
    }

    /// Returns whether the node is ready to run jobs. With `as_leader`, it must also be the
    /// maintenance leader: the live, fully joined member with the lowest id in a cluster that has
    /// Raft groups. Two nodes may briefly both be the leader.
    pub fn may_run_jobs(&self, as_leader: bool) -> bool {
        let machine = self.cluster.machine();
        let members = machine.membership().members();
        let candidates = members
            .filter(|member| member.status == MemberStatus::Up && machine.is_up(member.node));
        let is_leader = machine.has_strict_groups()
            && candidates.map(|member| member.node).min()
                == Some(machine.membership().local_member().node);
        machine.readiness().is_ok() && (is_leader || !as_leader)
    }

    /// Permanently fails the load balancer check ahead of shutdown. Requests are still served.
    pub fn announce_shutdown(&self) {
        self.shutdown_announced.store(true, Ordering::Relaxed);
    }

    /// Starts or stops directing clients to other nodes, and returns whether it did before.
    pub fn set_drained(&self, drained: bool) -> bool {
        self.is_drained.swap(drained, Ordering::Relaxed)
    }

    /// Returns true if clients should use other nodes, because this node is drained or about to
    /// shut down.
    pub fn is_diverting_clients(&self) -> bool {
        self.shutdown_announced.load(Ordering::Relaxed) || self.is_drained.load(Ordering::Relaxed)
    }

    /// Returns whether the node is shutting down and rejects new requests.
    pub fn is_shutting_down(&self) -> bool {
        self.is_shutting_down.load(Ordering::Relaxed)
    }

    /// Fails unless the node is ready. Before it has joined a cluster, catalog changes would be
    /// meaningless.
    pub(crate) fn ensure_ready(&self) -> Result<(), AdminError> {
        self.check().map_err(|reason| AdminError::Rejected(Rejection::NotReady(reason.to_string())))
    }

    /// Logs the node's readiness whenever it changes, so that operators can see why a node is not
    /// ready.
    pub(crate) fn log_readiness_change(&self, last_reason: &mut Option<String>) {
        let reason = self.serving_health().err().map(|reason| reason.to_string());
        if reason != *last_reason {
            match &reason {
                Some(cause) => tracing::info!(node = %self.cluster.name, "not ready: {cause}"),
                None => tracing::info!(node = %self.cluster.name, "ready"),
            }
            *last_reason = reason;
        }
    }

    /// Rejects all further requests.
    pub(crate) fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
    }
}
