//! Link state of the simulated network.
//!
//! Links are directional. A cut link drops messages. A clogged link queues them and releases them
//! in order. If several faults affect a link, it recovers when the last one ends. Random delay and
//! loss come from the simulation's random number generator.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::id::NodeId;

/// An encoded message in flight.
#[derive(Clone, Debug)]
pub(super) struct Frame {
    pub from: usize,
    pub sender: NodeId,
    pub to: usize,
    /// The receiver's incarnation at send time. The message is dropped if the receiver has
    /// restarted since.
    pub receiver_incarnation: u64,
    /// The negotiated wire format version.
    pub wire_version: u32,
    pub sent_ms: u64,
    pub bytes: Vec<u8>,
}

/// The state of the links between nodes.
#[derive(Debug, Default)]
pub(super) struct Network {
    /// Links that drop all messages, with the number of active faults on each.
    cut_links: BTreeMap<(usize, usize), u32>,
    /// Links that queue all messages instead of delivering them.
    clogged_links: BTreeMap<(usize, usize), CloggedLink>,
    /// Nodes configured with the wrong cluster secret.
    pub wrong_secret_nodes: BTreeSet<usize>,
    /// Additional message loss during a fault, in percent.
    pub extra_loss_percent: u64,
    /// Additional message duplication during a fault, in percent.
    pub extra_duplication_percent: u64,
    /// Overrides the maximum message delay during a fault.
    pub delay_max_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct CloggedLink {
    fault_count: u32,
    queued_frames: Vec<Frame>,
}

/// Whether a link delivers, queues or drops a message.
pub(super) enum RouteOutcome {
    Deliver(Frame),
    Queued,
    Lost,
}

impl Network {
    pub fn cut_link(&mut self, from: usize, to: usize) {
        *self.cut_links.entry((from, to)).or_default() += 1;
    }

    pub fn restore_link(&mut self, from: usize, to: usize) {
        if let Some(fault_count) = self.cut_links.get_mut(&(from, to)) {
            *fault_count -= 1;
            if *fault_count == 0 {
                self.cut_links.remove(&(from, to));
            }
        }
    }

    /// Returns true if peer authentication between the two nodes fails.
    pub fn secrets_differ(&self, from: usize, to: usize) -> bool {
        self.wrong_secret_nodes.contains(&from) != self.wrong_secret_nodes.contains(&to)
    }

    pub fn restore_all_links(&mut self) {
        self.wrong_secret_nodes.clear();
        self.cut_links.clear();
    }

    pub fn stall_link(&mut self, from: usize, to: usize) {
        self.clogged_links.entry((from, to)).or_default().fault_count += 1;
    }

    /// Ends one fault that stalls a link. Returns the link's queued messages if no other such fault
    /// remains.
    pub fn resume_link(&mut self, from: usize, to: usize) -> Vec<Frame> {
        if let Some(stalled_link) = self.clogged_links.get_mut(&(from, to)) {
            stalled_link.fault_count -= 1;
            if stalled_link.fault_count == 0
                && let Some(stalled_link) = self.clogged_links.remove(&(from, to))
            {
                return stalled_link.queued_frames;
            }
        }
        Vec::new()
    }

    /// Returns true if the directed link is cut (drops messages) or clogged (holds them back).
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.cut_links.contains_key(&(from, to)) || self.clogged_links.contains_key(&(from, to))
    }

    pub fn route(&mut self, frame: Frame) -> RouteOutcome {
        let link = (frame.from, frame.to);
        if self.cut_links.contains_key(&link) {
            return RouteOutcome::Lost;
        }
        match self.clogged_links.get_mut(&link) {
            Some(stalled_link) => {
                stalled_link.queued_frames.push(frame);
                RouteOutcome::Queued
            }
            None => RouteOutcome::Deliver(frame),
        }
    }
}
