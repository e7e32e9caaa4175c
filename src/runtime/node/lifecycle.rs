//! Readiness checks, draining and graceful shutdown.
//!
//! Guarantees: a node that directs clients elsewhere still serves the requests it receives. Once
//! shutdown starts, it rejects new requests and finishes those in flight.

use std::sync::atomic::Ordering;

use kinfold_cluster::membership::MemberStatus;

use crate::Node;

/// The reason why a node is not ready for clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotReadyError {
    #[error("the node is shutting down")]
    ShuttingDown,
    #[error("creating the tables of the config file")]
    CreatingTables,
    #[error("the node was drained: `kinfold cluster drain --end` marks it ready again")]
    Drained,
    /// The creation of a table from the config file is deferred, for this reason.
    #[error("{0}")]
    TableDeferred(String),
    #[error(transparent)]
    Cluster(#[from] kinfold_protocol::ReadinessError),
}

impl Node {
    /// Succeeds if the node can serve requests. Otherwise returns the reason.
    pub fn readiness(&self) -> Result<(), NotReadyError> {
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return Err(NotReadyError::ShuttingDown);
        }
        self.machine.lock().readiness()?;
        if self.is_creating_tables() { Err(NotReadyError::CreatingTables) } else { Ok(()) }
    }

    /// Returns whether any seed has not responded yet, which delays the first strict table.
    pub(super) fn has_unreachable_seeds(&self) -> bool {
        !self.machine.lock().membership().unresponsive_seeds().is_empty()
    }

    /// Returns whether readiness must wait for the config file's tables. Returns false if they wait
    /// for seeds, because an orchestrator may start those only after this node is ready.
    pub(super) fn is_creating_tables(&self) -> bool {
        let status = &self.config_status;
        status.is_initializing()
            && !(status.deferred_table(&self.catalog()).is_some() && self.has_unreachable_seeds())
    }

    /// Succeeds if an unknown table can safely be reported as nonexistent. Otherwise returns the
    /// reason that the catalog may be incomplete.
    pub fn check_catalog_complete(&self) -> Result<(), NotReadyError> {
        self.readiness()?;
        let reason = self.config_status.deferred_table(&self.catalog());
        reason.map_or(Ok(()), |reason| Err(NotReadyError::TableDeferred(reason)))
    }

    /// Returns why the config file's table `name` is not created yet, if that is still expected.
    pub fn blocked_table_reason(&self, name: &str) -> Option<String> {
        self.config_status.pending_table(name, &self.catalog())
    }

    /// Succeeds if the node has joined a cluster, and therefore has its tables, modules and access
    /// keys. Otherwise returns the reason.
    pub fn check_joined(&self) -> Result<(), NotReadyError> {
        let machine = self.machine.lock();
        if machine.membership().cluster().is_some() { Ok(()) } else { Ok(machine.readiness()?) }
    }

    /// Succeeds if load balancers should send clients to this node. Otherwise returns the reason.
    pub fn load_balancer_readiness(&self) -> Result<(), NotReadyError> {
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
    pub(super) fn serving_health(&self) -> Result<(), NotReadyError> {
        self.readiness()?;
        Ok(self.machine.lock().traffic_readiness()?)
    }

    /// Returns whether the node is ready to run jobs. With `as_leader`, it must also be the
    /// maintenance leader: the live, fully joined member with the lowest id in a cluster that has
    /// Raft groups. Two nodes may briefly both be the leader.
    pub fn may_run_jobs(&self, as_leader: bool) -> bool {
        let machine = self.machine.lock();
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

    /// Starts or stops directing clients to other nodes.
    pub fn set_drained(&self, drained: bool) {
        self.is_drained.store(drained, Ordering::Relaxed);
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

    /// Starts shutdown: rejects new requests, wakes long polls and lets in-flight requests finish.
    pub fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Ordering::Relaxed);
        self.machine.lock().start_draining();
        self.item_watchers.wake_all();
        self.feed_subscribers.wake_all();
    }
}
