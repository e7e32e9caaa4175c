//! Says whether a node can serve, and whether clients should use it; and stops it.
//!
//! Promises: a node that sends clients away serves those that still come; a node that drains
//! refuses new requests, and finishes those in hand.

use std::sync::atomic::Ordering;

use super::Node;

impl Node {
    /// Whether the node can serve, or why not yet.
    pub fn readiness(&self) -> Result<(), String> {
        if self.draining.load(Ordering::Relaxed) {
            return Err("it is shutting down".to_owned());
        }
        self.machine.lock().readiness()?;
        match self.is_making_tables() {
            true => Err("it makes the tables of its config file".to_owned()),
            false => Ok(()),
        }
    }

    /// Whether clients should use this node, or why not: load balancers ask this.
    pub fn invitation(&self) -> Result<(), String> {
        if self.stops_soon.load(Ordering::Relaxed) {
            return Err("it is shutting down".to_owned());
        }
        // This comes first: an operator who drained a node before it left waits to hear that it may stop.
        self.fitness()?;
        if self.is_drained.load(Ordering::Relaxed) {
            let reason = "it was drained: `kinfold cluster drain --end` has clients come again";
            return Err(reason.to_owned());
        }
        Ok(())
    }

    /// Does the same, but leaves out what operators decided.
    pub(super) fn fitness(&self) -> Result<(), String> {
        self.readiness()?;
        self.machine.lock().invitation()
    }

    /// Sends clients to other nodes for good, and still serves all that come.
    pub fn stop_soon(&self) {
        self.stops_soon.store(true, Ordering::Relaxed);
    }

    /// Sends clients to other nodes, or takes that back.
    pub fn send_away(&self, away: bool) {
        self.is_drained.store(away, Ordering::Relaxed);
    }

    /// Whether clients should use other nodes.
    pub fn sends_away(&self) -> bool {
        self.stops_soon.load(Ordering::Relaxed) || self.is_drained.load(Ordering::Relaxed)
    }

    /// Whether the node refuses new requests for good.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Refuses new requests; those in hand are finished.
    pub fn drain(&self) {
        self.draining.store(true, Ordering::Relaxed);
        self.machine.lock().drain();
        self.watchers.end();
        self.followers.end();
    }
}
