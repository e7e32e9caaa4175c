//! Reports the process state to systemd through sd_notify(3).
//!
//! Guarantees: a node reports readiness once it serves requests, or after waiting a few seconds for
//! its peers, so that the first node does not block the startup of the next. Nothing is sent when
//! not running under systemd.

use std::sync::Weak;
use std::time::Duration;

use sd_notify::NotifyState;

use crate::node::Node;

/// How long a node waits for its peers before it reports readiness to systemd anyway. Long enough
/// for a single node, or a member of a healthy cluster, to start serving.
const PATIENCE: Duration = Duration::from_secs(5);
/// Interval between readiness checks of a starting node.
const LOOK: Duration = Duration::from_millis(10);

fn tell(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "the supervisor was not told");
    }
}

/// Notifies systemd once the node is serving. If that takes longer than `READY_TIMEOUT`, first
/// reports that the node is waiting for peers.
pub async fn tell_start(node: Weak<Node>) {
    let serves = async {
        while node.upgrade().is_some_and(|node| node.readiness().is_err()) {
            tokio::time::sleep(LOOK).await;
        }
    };
    tokio::select! {
        () = serves => tell(&[NotifyState::Ready, NotifyState::Status("serving")]),
        () = tell_waiting() => unreachable!("it tells and goes on"),
    }
}

/// Reports to systemd, after `READY_TIMEOUT`, that the node has started and is waiting for peers.
/// Never returns.
pub async fn tell_waiting() {
    tokio::time::sleep(PATIENCE).await;
    let waiting = NotifyState::Status("waiting for other nodes; /readyz says why");
    tell(&[NotifyState::Ready, waiting]);
    std::future::pending().await
}

/// Notifies systemd that a config reload has started.
pub fn tell_reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => tell(&[NotifyState::Reloading, now]),
        Err(error) => tracing::debug!(%error, "there is no time to tell the supervisor"),
    }
}

/// Notifies systemd that a config reload has finished.
pub fn tell_reloaded() {
    tell(&[NotifyState::Ready]);
}

/// Notifies systemd that the node is shutting down.
pub fn tell_stopping() {
    let finishing = NotifyState::Status("finishing what is in flight");
    tell(&[NotifyState::Stopping, finishing]);
}
