//! The modules that this node holds, fetches and forgets.
//!
//! Promises: this node asks for each module that a table or an offer needs until it has it, one
//! peer at a time. It forgets a module that nothing has needed for [`KEEP_IDLE_MS`], because memory
//! has room for only so many.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::super::catalog::Digest;
use super::super::effect::Effect;
use super::super::id::NodeId;
use super::super::io::Io;
use super::super::message::Message;

/// How long a node waits before it asks another one for a module.
const RETRY_MS: u64 = 1_000;

/// How long a module is kept ready that no reconciler has and no peer offers: its reconciler was
/// deleted, or its upload met no majority. This is longer than any change takes, so that no change
/// loses its module on the way.
pub const KEEP_IDLE_MS: u64 = 600_000;

/// The modules of this node.
#[derive(Default)]
pub(crate) struct Modules {
    held: BTreeSet<Digest>,
    /// When this node asked for each module that it lacks.
    asked_ms: BTreeMap<Digest, u64>,
    /// Those of them that have arrived and are being written to disk.
    coming: BTreeSet<Digest>,
    /// The modules that nothing needs, and since when.
    idle_since_ms: BTreeMap<Digest, u64>,
}

impl Modules {
    /// Whether this node can fold with a module.
    pub fn holds(&self, digest: Digest) -> bool {
        self.held.contains(&digest)
    }

    /// Whether this node can fold with all of these modules.
    pub fn hold_all(&self, digests: &[Digest]) -> bool {
        digests.iter().all(|digest| self.held.contains(digest))
    }

    /// These modules are ready to fold with.
    pub fn on_held(&mut self, digests: Vec<Digest>) {
        self.coming.retain(|digest| !digests.contains(digest));
        self.held.extend(digests);
    }

    /// A module that arrived could not be written to disk. The node fetches it again.
    pub fn on_not_kept(&mut self, digest: Digest) {
        self.coming.remove(&digest);
    }

    /// A peer sent a module, or says that it does not have it.
    pub fn on_bytes(&mut self, io: &mut Io<'_>, digest: Digest, bytes: Option<Bytes>) {
        let wanted = self.asked_ms.contains_key(&digest);
        if let (Some(bytes), true) = (bytes, wanted)
            // Writing the module to disk takes a while, so it happens only once.
            && self.coming.insert(digest)
        {
            io.effects.push(Effect::KeepModule { digest, bytes });
        }
    }

    /// Asks for each module that this node lacks: the peer that offers it, or else a random live
    /// peer.
    pub fn fetch(&mut self, io: &mut Io<'_>, offered: impl Iterator<Item = (NodeId, Digest)>) {
        let now_ms = io.now.monotonic_ms;
        let cluster = io.cluster;
        let offered: BTreeMap<Digest, NodeId> =
            offered.map(|(from, digest)| (digest, from)).collect();
        let known = cluster.membership.catalog().digests();
        let lacking: BTreeSet<Digest> = known
            .into_iter()
            .chain(offered.keys().copied())
            .filter(|digest| !self.held.contains(digest))
            .collect();
        self.asked_ms.retain(|digest, _| lacking.contains(digest));
        self.coming.retain(|digest| lacking.contains(digest));
        let peers: Vec<NodeId> = cluster
            .membership
            .members()
            .map(|member| member.node)
            .filter(|node| *node != io.me && cluster.is_up(*node))
            .collect();
        if peers.is_empty() {
            return;
        }
        for digest in lacking {
            let asked_ms = self.asked_ms.get(&digest);
            let is_due = asked_ms.is_none_or(|asked_ms| now_ms >= asked_ms + RETRY_MS);
            if self.coming.contains(&digest) || !is_due {
                continue;
            }
            self.asked_ms.insert(digest, now_ms);
            let peer = match offered.get(&digest) {
                Some(offering) if peers.contains(offering) => *offering,
                _ => peers[((io.dice)() % peers.len() as u64) as usize],
            };
            io.send(peer, Message::FetchModule { digest });
        }
    }

    /// Forgets modules that nothing has needed for long. `wanted` are those that changes under way
    /// need.
    pub fn forget_idle(&mut self, io: &mut Io<'_>, wanted: impl Iterator<Item = Digest>) {
        let now_ms = io.now.monotonic_ms;
        let mut of_use: BTreeSet<Digest> = wanted.collect();
        of_use.extend(io.cluster.membership.catalog().digests());
        let idle: Vec<Digest> = self.held.difference(&of_use).copied().collect();
        let since_ms = &mut self.idle_since_ms;
        since_ms.retain(|digest, _| idle.contains(digest));
        for digest in idle {
            if now_ms >= *since_ms.entry(digest).or_insert(now_ms) + KEEP_IDLE_MS {
                since_ms.remove(&digest);
                self.held.remove(&digest);
                io.effects.push(Effect::ForgetModule { digest });
            }
        }
    }
}
