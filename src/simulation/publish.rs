//! Operators that change the catalog of a simulated cluster, and the disks on which its nodes keep
//! modules.
//!
//! Promises: a module is on a node's disk some time after its bytes arrived, and stays there until
//! the disk is wiped; its bytes are its digest, because native modules need none.

use bytes::Bytes;

use super::{Event, World};
use crate::protocol::catalog::{CatalogChange, Digest};
use crate::protocol::effect::{Address, Input, RequestId};
use crate::protocol::id::NodeId;
use crate::protocol::message::Message;
use crate::reconcile::native::COUNTER;

#[cfg(test)]
mod tests;

/// How long a node takes at most to store a module, in milliseconds, including the time to compile
/// it.
const KEEP_MAX_MS: u64 = 40;

impl World {
    /// An operator asks a node for a change. A node that is down does not answer.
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

    /// A starting node reports the modules on its disk.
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

    /// The bytes of a module arrived.
    pub(super) fn plan_keeping(&mut self, node: usize, digest: Digest) {
        let life = self.nodes[node].life;
        let in_ms = (1 + self.below(KEEP_MAX_MS)) * self.slowness(node);
        self.plan(in_ms, Event::Kept { node, life, digest });
    }

    /// A node that does not have the module does not answer.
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
