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
    pub incarnation: u64,
    /// The negotiated wire format version.
    pub version: u32,
    pub sent_ms: u64,
    pub bytes: Vec<u8>,
}

/// The state of the links between nodes.
#[derive(Debug, Default)]
pub(super) struct Network {
    /// Links that drop all messages, with the number of active faults on each.
    cuts: BTreeMap<(usize, usize), u32>,
    /// Links that queue all messages instead of delivering them.
    clogs: BTreeMap<(usize, usize), CloggedLink>,
    /// Nodes configured with the wrong cluster secret.
    pub wrong_secret_nodes: BTreeSet<usize>,
    /// Additional message loss during a fault, in percent.
    pub extra_loss: u64,
    /// Additional message duplication during a fault, in percent.
    pub extra_duplication: u64,
    /// Overrides the maximum message delay during a fault.
    pub delay_max_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct CloggedLink {
    fault_count: u32,
    queued: Vec<Frame>,
}

/// Whether a link delivers, queues or drops a message.
pub(super) enum RouteOutcome {
    Deliver(Frame),
    Queued,
    Lost,
}

impl Network {
    pub fn cut(&mut self, from: usize, to: usize) {
        *self.cuts.entry((from, to)).or_default() += 1;
    }

    pub fn restore_link(&mut self, from: usize, to: usize) {
        if let Some(fault_count) = self.cuts.get_mut(&(from, to)) {
            *fault_count -= 1;
            if *fault_count == 0 {
                self.cuts.remove(&(from, to));
            }
        }
    }

    /// Returns true if peer authentication between the two nodes fails.
    pub fn secrets_differ(&self, from: usize, to: usize) -> bool {
        self.wrong_secret_nodes.contains(&from) != self.wrong_secret_nodes.contains(&to)
    }

    pub fn restore_all_links(&mut self) {
        self.wrong_secret_nodes.clear();
        self.cuts.clear();
    }

    pub fn clog(&mut self, from: usize, to: usize) {
        self.clogs.entry((from, to)).or_default().fault_count += 1;
    }

    /// Ends one clog fault on a link. If it was the last, returns the queued messages.
    pub fn unclog(&mut self, from: usize, to: usize) -> Vec<Frame> {
        if let Some(clog) = self.clogs.get_mut(&(from, to)) {
            clog.fault_count -= 1;
            if clog.fault_count == 0
                && let Some(clog) = self.clogs.remove(&(from, to))
            {
                return clog.queued;
            }
        }
        Vec::new()
    }

    /// Returns true if the directed link is cut or clogged.
    pub fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.cuts.contains_key(&(from, to)) || self.clogs.contains_key(&(from, to))
    }

    pub fn route(&mut self, frame: Frame) -> RouteOutcome {
        let link = (frame.from, frame.to);
        if self.cuts.contains_key(&link) {
            return RouteOutcome::Lost;
        }
        match self.clogs.get_mut(&link) {
            Some(clog) => {
                clog.queued.push(frame);
                RouteOutcome::Queued
            }
            None => RouteOutcome::Deliver(frame),
        }
    }
}
