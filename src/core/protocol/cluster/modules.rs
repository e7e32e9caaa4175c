//! Tracks the WASM modules on this node, fetches missing ones and evicts unused ones.
//!
//! A module that a table or a pending catalog change needs is requested from one peer at a time
//! until it arrives. To bound memory, a module is evicted after being unused for
//! [`MODULE_IDLE_TIMEOUT_MS`].

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Digest;

use super::ClusterView;
use crate::effect::Effect;
use crate::io::Io;
use crate::message::Message;

/// Delay before a module fetch is retried.
const FETCH_RETRY_MS: u64 = 1_000;

/// How long an unreferenced module stays loaded, for example after its reconciler was deleted or
/// its upload missed the quorum. Longer than any catalog change takes, so that no pending change
/// loses its module.
pub const MODULE_IDLE_TIMEOUT_MS: u64 = 600_000;

/// The attempts to fetch one missing module.
#[derive(Default)]
struct ModuleFetch {
    retry_at_ms: u64,
    /// The peers that responded that they do not have the module.
    lacking_peers: BTreeSet<NodeId>,
    /// Whether the module arrived but could not be installed, for example under this node's limits.
    has_failed_install: bool,
}

/// The WASM modules that this node has loaded or is fetching.
#[derive(Default)]
pub(crate) struct ModuleTracker {
    loaded_digests: BTreeSet<Digest>,
    /// The missing modules that have been requested.
    fetches: BTreeMap<Digest, ModuleFetch>,
    /// Fetched modules that are being written to disk.
    pending_writes: BTreeSet<Digest>,
    /// For each loaded but unreferenced WASM module, the monotonic time at which the module became
    /// unreferenced.
    idle_since_ms: BTreeMap<Digest, u64>,
}

impl ModuleTracker {
    /// Returns whether the module is ready to run on this node.
    pub fn is_loaded(&self, digest: Digest) -> bool {
        self.loaded_digests.contains(&digest)
    }

    /// Returns whether all of these modules are ready to run on this node.
    pub fn are_all_loaded(&self, digests: &[Digest]) -> bool {
        digests.iter().all(|digest| self.loaded_digests.contains(digest))
    }

    /// Returns whether a module is missing that a live peer may still supply. False for a module
    /// that is lost or cannot be installed, which would block a rebuild forever.
    pub fn awaits_modules(&self, cluster: &ClusterView) -> bool {
        let membership = &cluster.membership;
        let may_arrive = |digest: Digest| {
            let fetch = self.fetches.get(&digest);
            membership.members().any(|peer| {
                cluster.is_up(peer.node)
                    && membership.is_catalog_confirmed_by(peer.node)
                    && fetch.is_none_or(|fetch| {
                        !fetch.has_failed_install && !fetch.lacking_peers.contains(&peer.node)
                    })
            })
        };
        let mut digests = membership.catalog().module_digests().into_iter();
        digests.any(|digest| !self.is_loaded(digest) && may_arrive(digest))
    }

    /// Marks modules as ready to run.
    pub fn on_loaded(&mut self, digests: Vec<Digest>) {
        self.pending_writes.retain(|digest| !digests.contains(digest));
        self.loaded_digests.extend(digests);
    }

    /// Handles a failure to write a fetched module to disk, so that it is fetched again.
    pub fn on_save_failed(&mut self, digest: Digest) {
        self.pending_writes.remove(&digest);
        if let Some(fetch) = self.fetches.get_mut(&digest) {
            fetch.has_failed_install = true;
        }
    }

    /// Saves a module that a peer sent. `bytes` is `None` if the peer does not have it.
    pub fn on_fetch_response(
        &mut self,
        io: &mut Io<'_>,
        from: NodeId,
        digest: Digest,
        bytes: Option<Bytes>,
    ) {
        let Some(fetch) = self.fetches.get_mut(&digest) else {
            return;
        };
        let Some(bytes) = bytes else {
            fetch.lacking_peers.insert(from);
            return;
        };
        // Ignore duplicate responses while the module is being written to disk.
        if self.pending_writes.insert(digest) {
            io.effects.push(Effect::SaveModule { digest, bytes });
        }
    }

    /// Requests each missing module from the peer that offered it, or else from a random live peer
    /// that may have it.
    pub fn fetch_missing(
        &mut self,
        io: &mut Io<'_>,
        offered_modules: impl Iterator<Item = (NodeId, Digest)>,
    ) {
        let now_ms = io.now.monotonic_ms;
        let cluster = io.cluster;
        let offered_modules: BTreeMap<Digest, NodeId> =
            offered_modules.map(|(from, digest)| (digest, from)).collect();
        let catalog_digests = cluster.membership.catalog().module_digests();
        let missing_digests: BTreeSet<Digest> = catalog_digests
            .into_iter()
            .chain(offered_modules.keys().copied())
            .filter(|digest| !self.loaded_digests.contains(digest))
            .collect();
        self.fetches.retain(|digest, _| missing_digests.contains(digest));
        self.pending_writes.retain(|digest| missing_digests.contains(digest));
        let peers: Vec<NodeId> = cluster
            .membership
            .members()
            .map(|member| member.node)
            .filter(|node| *node != io.me && cluster.is_up(*node))
            .collect();
        if peers.is_empty() {
            return;
        }
        for digest in missing_digests {
            let fetch = self.fetches.entry(digest).or_default();
            if self.pending_writes.contains(&digest) || now_ms < fetch.retry_at_ms {
                continue;
            }
            fetch.retry_at_ms = now_ms + FETCH_RETRY_MS;
            let peer = match offered_modules.get(&digest) {
                Some(offering_peer) if peers.contains(offering_peer) => *offering_peer,
                _ => {
                    let first_index = ((io.rng)() % peers.len() as u64) as usize;
                    let mut candidates = peers[first_index..].iter().chain(&peers);
                    let candidate = candidates.find(|peer| !fetch.lacking_peers.contains(peer));
                    *candidate.unwrap_or(&peers[first_index])
                }
            };
            io.send(peer, Message::FetchModule { digest });
        }
    }

    /// Unloads WASM modules that have been unused for [`MODULE_IDLE_TIMEOUT_MS`]. `needed_digests`
    /// lists the modules that pending catalog changes still need.
    pub fn evict_idle(&mut self, io: &mut Io<'_>, needed_digests: impl Iterator<Item = Digest>) {
        let now_ms = io.now.monotonic_ms;
        let mut digests_in_use: BTreeSet<Digest> = needed_digests.collect();
        digests_in_use.extend(io.cluster.membership.catalog().module_digests());
        let idle_digests: Vec<Digest> =
            self.loaded_digests.difference(&digests_in_use).copied().collect();
        let idle_since_ms = &mut self.idle_since_ms;
        idle_since_ms.retain(|digest, _| idle_digests.contains(digest));
        for digest in idle_digests {
            if now_ms >= *idle_since_ms.entry(digest).or_insert(now_ms) + MODULE_IDLE_TIMEOUT_MS {
                idle_since_ms.remove(&digest);
                self.loaded_digests.remove(&digest);
                io.effects.push(Effect::EvictModule { digest });
            }
        }
    }
}
