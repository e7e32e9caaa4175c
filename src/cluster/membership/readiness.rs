//! Readiness checks based on cluster membership.

use super::{Membership, NotReady, Status};

impl Membership {
    /// Returns whether the node was restarted or paused and only needs a gossip response to become
    /// ready, which usually takes milliseconds.
    pub fn is_catching_up(&self, now_ms: u64) -> bool {
        !self.gossip.is_caught_up() && self.is_ready(now_ms) == Err(NotReady::CatchingUp)
    }

    /// Checks whether the node can serve clients, and returns the reason if not.
    pub fn is_ready(&self, now_ms: u64) -> Result<(), NotReady> {
        if let Some(fault) = &self.fatal {
            return Err(NotReady::Fault(fault.clone()));
        }
        if self.cluster.is_none() {
            return Err(self.birth.not_ready());
        }
        if !self.birth.is_durable() {
            return Err(NotReady::Founding);
        }
        match self.me().status {
            Status::Removed if self.farewell.is_some() => return Err(NotReady::TakingLeave),
            Status::Removed => return Err(NotReady::Left),
            Status::Joining => return Err(NotReady::Joining),
            Status::Up | Status::Leaving => {}
        }
        // While the cluster is forming, writes would be stored only on the bootstrap node.
        let alone = self.layout().is_some_and(|layout| layout.nodes().len() == 1);
        let others_wait = self.others().any(|member| member.status == Status::Joining);
        if alone && (others_wait || self.birth.expects_others(now_ms)) {
            return Err(NotReady::Forming);
        }
        if !self.gossip.is_caught_up() && self.others().next().is_some() {
            return Err(NotReady::CatchingUp);
        }
        Ok(())
    }

    /// Checks whether clients should be routed to this node: requests with default settings succeed
    /// here, and a rolling restart can stop the next node without failing reads. A node that fails
    /// this check still serves the requests that it receives.
    pub fn invites(&self, now_ms: u64) -> Result<(), NotReady> {
        self.is_ready(now_ms)?;
        // A node with no peer contact may be the first to start after a full shutdown. Report
        // ready, because some orchestrators start the next node only then.
        if !self.detector.has_heard() {
            return Ok(());
        }
        if !self.others().any(|other| self.is_up(other.node)) {
            return Err(NotReady::Alone);
        }
        // To avoid blocking sequential starts, do not wait for a rebuild while a peer is down,
        // unless this node started empty.
        let all_run = self.others().all(|other| self.is_up(other.node));
        if !self.is_filled() && (self.came_empty || all_run) {
            return Err(NotReady::Filling);
        }
        // In a newly bootstrapped cluster, all reads, including those of table metadata, go to one
        // node until every node uses the next layout. Wait for that only if this node has never
        // been ready.
        let is_new = self.came_empty && !self.has_invited;
        match is_new && !self.is_read_together() {
            true => Err(NotReady::Forming),
            false => Ok(()),
        }
    }

    /// Returns whether the read layout has several nodes, and every live serving peer reads from it
    /// or from a newer one.
    fn is_read_together(&self) -> bool {
        let read = self.history.read();
        let mut serving = self.others().filter(|other| {
            let serves = matches!(other.status, Status::Up | Status::Leaving);
            serves && self.is_up(other.node)
        });
        let nodes = self.reading().map_or(0, |layout| layout.nodes().len());
        nodes > 1 && serving.all(|other| other.layout_read >= read)
    }

    /// Records whether this node has ever been ready for client traffic.
    pub(super) fn note_invitation(&mut self, now_ms: u64) {
        self.has_invited = self.has_invited || self.invites(now_ms).is_ok();
    }
}
