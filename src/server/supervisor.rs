//! Reports the process state to systemd through sd_notify(3).
//!
//! Guarantees: a node reports readiness once it serves requests, or after waiting a few seconds for
//! its peers, so that the first node does not block the startup of the next. Nothing is sent when
//! not running under systemd.

use std::sync::Weak;
use std::time::Duration;

use kinfold_node::Node;
use sd_notify::NotifyState;

/// How long a node waits for its peers before it reports readiness to systemd anyway. Long enough
/// for a single node, or a member of a healthy cluster, to start serving.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between readiness checks of a starting node.
const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(10);

fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "failed to notify systemd");
    }
}

/// Notifies systemd once the node is serving. If that takes longer than `READY_TIMEOUT`, first
/// reports that the node is waiting for peers.
pub async fn notify_when_ready(node: Weak<Node>) {
    let wait_until_ready = async {
        while node.upgrade().is_some_and(|node| node.readiness.check().is_err()) {
            tokio::time::sleep(READINESS_POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        () = wait_until_ready => notify_systemd(&[NotifyState::Ready, NotifyState::Status("serving")]),
        () = notify_waiting() => unreachable!("notify_waiting never returns"),
    }
}

/// Reports to systemd, after `READY_TIMEOUT`, that the node has started and is waiting for peers.
/// Never returns.
pub async fn notify_waiting() {
    tokio::time::sleep(READY_TIMEOUT).await;
    let waiting_status = NotifyState::Status("waiting for other nodes; /readyz reports the reason");
    notify_systemd(&[NotifyState::Ready, waiting_status]);
    std::future::pending().await
}

/// Notifies systemd that a config reload has started.
pub fn notify_reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => notify_systemd(&[NotifyState::Reloading, now]),
        Err(error) => {
            tracing::debug!(%error, "failed to read the monotonic clock; not notifying systemd")
        }
    }
}

/// Notifies systemd that a config reload has finished.
pub fn notify_reloaded() {
    notify_systemd(&[NotifyState::Ready]);
}

/// Notifies systemd that the node is shutting down.
pub fn notify_stopping() {
    let status = NotifyState::Status("finishing in-flight requests");
    notify_systemd(&[NotifyState::Stopping, status]);
}
