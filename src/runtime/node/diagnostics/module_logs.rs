//! Collects a module's log entries from all members.

use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::catalog::Digest;
use kinfold_protocol::diagnostics::{DiagnosticsRequest, DiagnosticsResponse};
use kinfold_protocol::module_logs::{LogEntry, ModuleLogRequest};
use kinfold_reconcile::module_log::retain_newest;

use crate::{Diagnostics, MissingNodes};

/// A module's recent log entries across the cluster.
#[derive(Debug)]
pub struct ClusterModuleLog {
    /// The entries with the name of their node, oldest first.
    pub entries: Vec<(Arc<str>, LogEntry)>,
    /// The members whose entries are missing.
    pub missing_nodes: MissingNodes,
}

impl Diagnostics {
    /// Returns the newest log entries of the module versions `digests` that pass `filter`. Each
    /// peer has `timeout` to respond.
    pub async fn module_logs(
        &self,
        digests: &[Digest],
        timeout: Duration,
        filter: impl Fn(&LogEntry) -> bool,
    ) -> ClusterModuleLog {
        let query = DiagnosticsRequest::ModuleLogs(ModuleLogRequest { digests: digests.to_vec() });
        let mut entries: Vec<(Arc<str>, LogEntry)> = Vec::new();
        let add_entries = |node: &Arc<str>, response: DiagnosticsResponse| {
            if let DiagnosticsResponse::ModuleLogs(node_entries) = response {
                let visible_entries = node_entries.into_iter().filter(&filter);
                entries.extend(visible_entries.map(|entry| (node.clone(), entry)));
                retain_newest(&mut entries, |(_, entry)| entry);
            }
        };
        let missing_nodes = self.collect_diagnostics(query, timeout, add_entries).await;
        ClusterModuleLog { entries, missing_nodes }
    }

    /// Returns this node's newest log entries of the module versions `digests`.
    pub(crate) fn local_module_logs(&self, digests: &[Digest]) -> Vec<LogEntry> {
        let entries = digests.iter().flat_map(|digest| self.registry.log_entries(*digest));
        let mut entries: Vec<LogEntry> = entries.collect();
        retain_newest(&mut entries, |entry| entry);
        entries
    }
}
