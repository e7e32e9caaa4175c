//! Keeps the cluster recording the changes of strict tables for as long as a backup runs.
//!
//! Guarantees: the hold is released when the run ends, even by an error. If the process dies, the
//! cluster ends the hold after [`HOLD_TTL_MS`].

use std::sync::Arc;
use std::time::Duration;

use kinfold_base::logging;
use kinfold_cluster::catalog::{Digest, HOLD_TTL_MS, HoldAction, HolderId};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::cluster_client::{ClusterClient, TableInfo};
use crate::{BackupError, host};

/// Interval between renewals. Several in a row can fail before the hold expires.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(HOLD_TTL_MS / 6);
/// How long a run waits for the release, before it leaves the hold to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// A hold, which a thread renews until this value is dropped.
pub struct HistoryHold {
    cluster_client: ClusterClient,
    /// Dropping the sender stops the thread.
    stop: Option<oneshot::Sender<()>>,
    /// Closes when the thread has ended.
    ended: oneshot::Receiver<()>,
}

/// Returns whether the cluster cannot start a hold until it is upgraded, or has disk space again.
fn cannot_record(error: &BackupError) -> bool {
    matches!(error, BackupError::Rejected { problem, .. }
        if matches!(&*problem.code, "nodes_too_old" | "storage_full") || problem.status == 404)
}

impl HistoryHold {
    /// Holds the history of those `tables` that need it. `run_name` must differ between concurrent
    /// runs. Returns `None` if no table needs a hold, or the cluster cannot record one: a backup is
    /// most needed during an upgrade, and before a full disk is replaced.
    pub fn start(
        cluster_client: &ClusterClient,
        tables: &[&TableInfo],
        run_name: &str,
    ) -> Result<Option<Self>, BackupError> {
        let tables = tables.iter().filter(|table| table.definition.needs_history_hold());
        let names: Vec<Arc<str>> = tables.map(|table| table.name.as_str().into()).collect();
        if names.is_empty() {
            return Ok(None);
        }
        let Digest(digest) = Digest::of(run_name.as_bytes());
        let holder = HolderId(u64::from_le_bytes(std::array::from_fn(|index| digest[index])));
        match cluster_client.change_holds(&names, HoldAction::Hold(holder)) {
            Err(error) if cannot_record(&error) => {
                logging::print_to_stderr(&format!(
                    "kinfold: warning: this backup may have partial transactions, because the \
                     cluster is not fully upgraded or has a full disk; repeat it afterwards ({error})"
                ));
                return Ok(None);
            }
            result => result?,
        }

        let ((stop, mut stopped), (running, ended)) = (oneshot::channel(), oneshot::channel());
        let (client, thread_names) = (cluster_client.without_retries(), names.clone());
        host::spawn(move || {
            let _running: oneshot::Sender<()> = running;
            let send = |action| {
                if let Err(error) = client.change_holds(&thread_names, action) {
                    tracing::debug!(%error, ?action, "failed to change the history hold");
                }
            };
            while client.block_on(async { timeout(RENEWAL_INTERVAL, &mut stopped).await }).is_err()
            {
                send(HoldAction::Hold(holder));
            }
            send(HoldAction::Release(holder));
        });
        let hold = HistoryHold { cluster_client: cluster_client.clone(), stop: Some(stop), ended };
        // Make every Raft group of every table record, before the caller chooses a cut in any.
        for name in &names {
            cluster_client.fetch_history_watermark(name)?;
        }
        Ok(Some(hold))
    }
}

impl Drop for HistoryHold {
    fn drop(&mut self) {
        self.stop = None;
        let ended = &mut self.ended;
        self.cluster_client.block_on(async { timeout(RELEASE_TIMEOUT, ended).await.ok() });
    }
}
