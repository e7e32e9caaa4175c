//! Decides when a read ends without its quorum, with what the reachable nodes have.
//!
//! A sloppy quorum stays available while fewer than `r` primaries can be reached. A primary counts as
//! unreachable only if the failure detector says so, and it then ignores a request too.
//!
//! Guarantees: a read never ends early because a live primary is slow or returns an error, unless it is
//! optional or fallbacks with the item complete its quorum. A client's read that finds nothing fails.

use kinfold_causality::id::NodeId;

use super::envelope::{Envelope, READ_HEDGE_MS, Target, WRITE_HEDGE_MS};
use crate::get::QuorumRead;
use crate::io::Io;
use crate::planted_bugs::{PlantedBug, is_planted};

/// What a read is for, which determines whether it may end without its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ReadPolicy {
    /// It fails without its quorum.
    #[default]
    Quorum,
    /// Its result goes to a client, who needs `r` nodes of any kind, and the item from one of them.
    Client,
    /// It precedes a write, which needs only `w` nodes, and may create the item.
    Write,
    /// Like `Write`, but the write also proceeds if the read is slow or fails.
    Optional,
}

impl ReadPolicy {
    /// Returns whether a result that needs a fallback is partial. Claims need that, and so does the
    /// write's warning.
    pub fn counts_only_primaries(self) -> bool {
        matches!(self, ReadPolicy::Write | ReadPolicy::Optional)
    }

    /// Returns whether the nodes that have responded suffice if no others can.
    fn has_enough_nodes(self, target: &Target, read: &QuorumRead) -> bool {
        let needed = match self {
            ReadPolicy::Quorum => return false,
            _ if target.strict_quorum => return false,
            ReadPolicy::Client if !read.has_found_item() => return false,
            ReadPolicy::Client => target.r,
            ReadPolicy::Write | ReadPolicy::Optional => target.r.min(target.w),
        };
        read.responders().count() >= needed as usize
            && !is_planted(PlantedBug::SloppyReadNeedsPrimaries)
    }
}

/// The nodes that a read without its quorum has reached.
pub(super) struct PartialRead {
    /// The other primaries among them or, if there is none, the first other fallback.
    pub acceptors: Vec<NodeId>,
    pub primary_count: usize,
}

impl PartialRead {
    pub fn of(read: &QuorumRead, me: NodeId) -> Self {
        let peers = || read.responders().filter(|(node, _)| *node != me);
        let mut acceptors =
            Vec::from_iter(peers().filter(|(_, is_primary)| *is_primary).map(|(node, _)| node));
        if acceptors.is_empty() {
            acceptors.extend(peers().next().map(|(node, _)| node));
        }
        let primary_count = read.responders().filter(|(_, is_primary)| *is_primary).count();
        PartialRead { acceptors, primary_count }
    }
}

/// What a read that lacks its quorum does next.
pub(super) enum Decision {
    Wait,
    /// Ask the primaries that seem down, because the failure detector may be stale.
    AskAllPrimaries,
    End,
}

/// Measures how long a read has had enough nodes for a partial result.
#[derive(Default)]
pub(super) struct PartialReadTimer {
    since_ms: Option<u64>,
}

impl PartialReadTimer {
    pub fn is_running(&self) -> bool {
        self.since_ms.is_some()
    }

    /// Decides after a response, or a timer if `is_timer`. If the read `has_failed`, no node is left to
    /// wait for. Sets the owner's timer while the decision depends on time or the failure detector.
    pub fn decide(
        &mut self,
        io: &Io<'_>,
        envelope: &mut Envelope,
        (policy, read): (ReadPolicy, &QuorumRead),
        has_failed: bool,
        is_timer: bool,
    ) -> Decision {
        let now_ms = io.now.monotonic_ms;
        let waited_ms = self.since_ms.map(|since_ms| now_ms - since_ms);
        let has_waited =
            |ms| has_failed || is_timer && waited_ms.is_some_and(|waited| waited >= ms);
        let is_hedge = is_timer && waited_ms.is_none();
        if policy == ReadPolicy::Optional && (is_hedge || has_waited(WRITE_HEDGE_MS)) {
            return Decision::End;
        }
        if !policy.has_enough_nodes(&envelope.target, read) {
            return Decision::Wait;
        }
        let is_outage = read.missing_nodes().all(|node| node != io.me && !io.cluster.is_up(node))
            || is_planted(PlantedBug::SlowPrimaryCountsAsDown);
        if is_outage && has_waited(READ_HEDGE_MS)
            || read.has_quorum_with_fallbacks() && has_waited(WRITE_HEDGE_MS)
        {
            return Decision::End;
        }
        let has_fallback = read.responders().any(|(_, is_primary)| !is_primary);
        let starts = !self.is_running() && !has_failed && (is_outage || has_fallback);
        if starts || is_timer && self.is_running() {
            envelope.set_timer(now_ms + READ_HEDGE_MS);
        }
        if starts {
            self.since_ms = Some(now_ms);
        }
        // With one primary down, the others normally respond, and it need not be asked.
        if is_outage && !has_failed { Decision::AskAllPrimaries } else { Decision::Wait }
    }
}
