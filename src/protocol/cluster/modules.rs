//! Tracks the WASM modules on this node, fetches missing ones and evicts unused ones.
//!
//! A module that a table or a pending catalog change needs is requested from one peer at a time
//! until it arrives. To bound memory, a module is evicted after being unused for
//! [`MODULE_IDLE_TIMEOUT_MS`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::super::catalog::Digest;
use super::super::effect::Effect;
use super::super::id::NodeId;
use super::super::io::Io;
use super::super::message::Message;

/// Delay before a module fetch is retried.
const RETRY_MS: u64 = 1_000;

/// How long an unreferenced module stays loaded, for example after its reconciler was deleted or
/// its upload missed the quorum. Longer than any catalog change takes, so that no pending change
/// loses its module.
pub const KEEP_IDLE_MS: u64 = 600_000;

/// The WASM modules that this node has loaded or is fetching.
#[derive(Default)]
pub(crate) struct Modules {
    held: BTreeSet<Digest>,
    /// When each missing module was last requested.
    asked_ms: BTreeMap<Digest, u64>,
    /// Fetched modules that are being written to disk.
    coming: BTreeSet<Digest>,
    /// When each unused module became unused.
    idle_since_ms: BTreeMap<Digest, u64>,
}

impl Modules {
    /// Returns whether the module is ready to run on this node.
    pub fn holds(&self, digest: Digest) -> bool {
        self.held.contains(&digest)
    }

    /// Returns whether all of these modules are ready to run on this node.
    pub fn hold_all(&self, digests: &[Digest]) -> bool {
        digests.iter().all(|digest| self.held.contains(digest))
    }

    /// Marks modules as ready to run.
    pub fn on_held(&mut self, digests: Vec<Digest>) {
        self.coming.retain(|digest| !digests.contains(digest));
        self.held.extend(digests);
    }

    /// Handles a failure to write a fetched module to disk, so that it is fetched again.
    pub fn on_not_kept(&mut self, digest: Digest) {
        self.coming.remove(&digest);
    }

    /// Saves a module that a peer sent. `bytes` is `None` if the peer does not have it.
    pub fn on_bytes(&mut self, io: &mut Io<'_>, digest: Digest, bytes: Option<Bytes>) {
        let wanted = self.asked_ms.contains_key(&digest);
        if let (Some(bytes), true) = (bytes, wanted)
            // Ignore duplicate responses while the module is being written to disk.
            && self.coming.insert(digest)
        {
            io.effects.push(Effect::KeepModule { digest, bytes });
        }
    }

    /// Requests each missing module from the peer that offered it, or else from a random live peer.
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

    /// Evicts modules that have been idle too long. `needed` lists the modules of pending catalog
    /// changes.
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
