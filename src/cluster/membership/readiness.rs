//! Whether a node can serve clients, as far as its cluster is concerned.

use super::{Membership, NotReady, Status};

impl Membership {
    /// Whether the node was away and only waits for a peer's answer, which mostly takes
    /// milliseconds.
    pub fn is_catching_up(&self, now_ms: u64) -> bool {
        !self.gossip.is_caught_up() && self.is_ready(now_ms) == Err(NotReady::CatchingUp)
    }

    /// Whether the node can serve, or why not yet.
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
        // Data that is written at this moment would be on the founder only.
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

    /// Whether this node wants clients to come: requests with default settings succeed here, and
    /// operators may stop the next node without failing reads. A node that does not want clients
    /// still serves those that come.
    pub fn invites(&self, now_ms: u64) -> Result<(), NotReady> {
        self.is_ready(now_ms)?;
        // A node that has not heard from any member may be the first to start in a cluster that was
        // stopped. Some orchestrators start the next node only when this one is ready.
        if !self.detector.has_heard() {
            return Ok(());
        }
        if !self.others().any(|other| self.is_up(other.node)) {
            return Err(NotReady::Alone);
        }
        // For the same reason, this node does not wait to be filled by a node that does not run,
        // except if it is new.
        let all_run = self.others().all(|other| self.is_up(other.node));
        if !self.is_filled() && (self.came_empty || all_run) {
            return Err(NotReady::Filling);
        }
        // In a cluster that was just founded, all reads, also those of its tables, go to one node
        // until all nodes have heard of the next layout. A node that wanted clients before has
        // served them for long by then.
        let is_new = self.came_empty && !self.has_invited;
        match is_new && !self.is_read_together() {
            true => Err(NotReady::Forming),
            false => Ok(()),
        }
    }

    /// Whether all members that are up read from the same layout as this node, and that layout has
    /// several nodes.
    fn is_read_together(&self) -> bool {
        let read = self.history.read();
        let mut serving = self.others().filter(|other| {
            let serves = matches!(other.status, Status::Up | Status::Leaving);
            serves && self.is_up(other.node)
        });
        let nodes = self.reading().map_or(0, |layout| layout.nodes().len());
        nodes > 1 && serving.all(|other| other.layout_read >= read)
    }

    /// Remembers that this node wanted clients to come.
    pub(super) fn note_invitation(&mut self, now_ms: u64) {
        self.has_invited = self.has_invited || self.invites(now_ms).is_ok();
    }
}
