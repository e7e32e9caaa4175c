//! Collects a module's log entries from all members.
//!
//! Guarantees: every member either contributes its entries or is named in the result.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::Digest;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::effect::{Address, RequestId};
use kinfold_protocol::message::{Message, MessageId};
use kinfold_protocol::module_logs::{LogEntry, MODULE_LOGS_FORMAT_VERSION};
use kinfold_protocol::rpc::PeerResponse;
use kinfold_reconcile::module_log::retain_newest;
use tokio::sync::oneshot;

use crate::{Node, lock};

/// Number of peers queried at a time, which bounds the memory for their responses.
const MAX_CONCURRENT_PEERS: usize = 16;

/// A module's recent log entries across the cluster.
#[derive(Debug, Default)]
pub struct ClusterModuleLog {
    /// The entries with the name of their node, oldest first.
    pub entries: Vec<(Arc<str>, LogEntry)>,
    /// The members that did not respond.
    pub unreachable_nodes: Vec<Arc<str>>,
    /// The members whose release keeps no module logs.
    pub outdated_nodes: Vec<Arc<str>>,
}

impl ClusterModuleLog {
    fn add(&mut self, node: &Arc<str>, entries: impl Iterator<Item = LogEntry>) {
        self.entries.extend(entries.map(|entry| (node.clone(), entry)));
        retain_newest(&mut self.entries, |(_, entry)| entry);
    }
}

impl Node {
    /// Returns the newest log entries of the module versions `digests` that pass `filter`. Each
    /// peer has `timeout` to respond.
    pub async fn module_logs(
        &self,
        digests: &[Digest],
        timeout: Duration,
        filter: impl Fn(&LogEntry) -> bool,
    ) -> ClusterModuleLog {
        let (mut log, mut peers) = (ClusterModuleLog::default(), Vec::new());
        for member in self.machine.lock().membership().members() {
            if member.status == MemberStatus::Removed || member.name == self.name {
                continue;
            }
            if member.wire_version < MODULE_LOGS_FORMAT_VERSION {
                log.outdated_nodes.push(member.name.clone());
            } else {
                peers.push((member.node, member.name.clone()));
            }
        }
        log.add(&self.name, self.local_module_logs(digests).into_iter().filter(&filter));
        for peers in peers.chunks(MAX_CONCURRENT_PEERS) {
            let mut fetches = Vec::new();
            for (peer, name) in peers {
                // A spawned task cleans up its request even if the client disconnects.
                let fetch = self.to_arc().fetch_module_logs(*peer, digests.to_vec(), timeout);
                fetches.push((name, tokio::spawn(fetch)));
            }
            for (name, fetch) in fetches {
                match fetch.await {
                    Ok(Some(entries)) => log.add(name, entries.into_iter().filter(&filter)),
                    _ => log.unreachable_nodes.push(name.clone()),
                }
            }
        }
        log.unreachable_nodes.sort();
        log.outdated_nodes.sort();
        log
    }

    /// Returns a peer's entries, or `None` if it is down or does not respond in time.
    async fn fetch_module_logs(
        self: Arc<Self>,
        peer: NodeId,
        digests: Vec<Digest>,
        timeout: Duration,
    ) -> Option<Vec<LogEntry>> {
        if !self.machine.lock().is_up(peer) {
            return None;
        }
        let request = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (sender, receiver) = oneshot::channel();
        lock(&self.pending_module_logs).insert(request, sender);
        let (id, effects) = self.machine.lock().request_module_logs(
            self.services.clock.now(),
            request,
            peer,
            digests,
        );
        self.run_effects(effects);
        let Ok(Ok(entries)) = tokio::time::timeout(timeout, receiver).await else {
            self.machine.lock().cancel_module_log_request(id);
            lock(&self.pending_module_logs).remove(&request);
            return None;
        };
        entries
    }

    /// Responds to a peer's request for log entries.
    pub(super) fn serve_module_logs(
        &self,
        to: NodeId,
        address: &Address,
        id: MessageId,
        digests: &[Digest],
    ) {
        let response = PeerResponse::ModuleLogs(Ok(self.local_module_logs(digests)));
        self.transport().send(to, address, Message::PeerResponse { id, response });
    }

    fn local_module_logs(&self, digests: &[Digest]) -> Vec<LogEntry> {
        let entries = digests.iter().flat_map(|digest| self.services.modules.log_entries(*digest));
        let mut entries: Vec<LogEntry> = entries.collect();
        retain_newest(&mut entries, |entry| entry);
        entries
    }
}
