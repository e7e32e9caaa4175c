//! Simulates catalog changes by operators and the distribution of modules.
//!
//! A received module is persisted after a delay and stays on disk until a wipe. Native modules have
//! no code, so a module's digest serves as its contents.

use bytes::Bytes;

use super::{Event, World};
use crate::protocol::catalog::{CatalogChange, Digest};
use crate::protocol::effect::{Address, Input, RequestId};
use crate::protocol::id::NodeId;
use crate::protocol::message::Message;
use crate::reconcile::native::COUNTER;

#[cfg(test)]
mod tests;

/// Maximum time that a node takes to compile and store a module.
const KEEP_MAX_MS: u64 = 40;

impl World {
    /// Submits a catalog change to a node. If the node is down, there is no response.
    pub fn publish(&mut self, node: usize, change: CatalogChange, timeout_ms: u64) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        if let CatalogChange::SetReconciler { module, .. } = &change
            && self.is_up(node)
        {
            self.keep_module(node, module.digest);
        }
        let publish = Input::Publish { request, change, timeout_ms };
        self.step(node, publish);
        request
    }

    /// Reports the modules on disk to the state machine of a starting node.
    pub(super) fn show_shelf(&mut self, node: usize) {
        let digests = vec![COUNTER];
        self.step(node, Input::ModulesCountOnce { digests });
        let digests: Vec<Digest> = self.nodes[node].disk.shelf.iter().copied().collect();
        if !digests.is_empty() {
            self.step(node, Input::ModulesHeld { digests });
        }
    }

    pub(super) fn keep_module(&mut self, node: usize, digest: Digest) {
        self.nodes[node].disk.shelf.insert(digest);
        let digests = vec![digest];
        self.step(node, Input::ModulesHeld { digests });
    }

    /// Persists a received module after a random delay.
    pub(super) fn plan_keeping(&mut self, node: usize, digest: Digest) {
        let life = self.nodes[node].life;
        let in_ms = (1 + self.below(KEEP_MAX_MS)) * self.slowness(node);
        self.plan(in_ms, Event::Kept { node, life, digest });
    }

    /// Sends a module to a peer that requested it. Does nothing if this node does not have it.
    pub(super) fn serve_module(
        &mut self,
        node: usize,
        to: NodeId,
        address: &Address,
        digest: Digest,
    ) {
        if self.nodes[node].disk.shelf.contains(&digest) {
            let bytes = Some(Bytes::copy_from_slice(&digest.0));
            self.send(node, to, address, Message::Module { digest, bytes });
        }
    }
}
