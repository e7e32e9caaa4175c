//! Rejects the retries that a promoted standby cannot deduplicate.
//!
//! A standby receives its source's items, but not its deduplication records.
//!
//! Guarantees: within the retention of those records, a write is executed only if it is known to be a
//! first attempt, or to have been first sent after the promotion.

use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_strict::evaluate::{DEDUP_RETENTION_US, MAX_TIMESTAMP_SKEW_US};
use kinfold_strict::request::{RequestAttempt, RequestKind};

use crate::cluster::ClusterView;

/// Returns whether a request that was first sent at `sent_us`, or at an unknown time if that is 0,
/// may have been executed before the table was promoted.
pub fn may_predate_promotion(table: &Table, sent_us: u64, now_us: u64) -> bool {
    let sent_us = if sent_us == 0 { now_us.saturating_sub(DEDUP_RETENTION_US) } else { sent_us };
    table.promoted_us.is_some_and(|promoted_us| {
        let was_clock_corrected = promoted_us > now_us + DEDUP_RETENTION_US;
        sent_us < promoted_us + MAX_TIMESTAMP_SKEW_US && !was_clock_corrected
    })
}

/// Returns whether a client's write may have been executed at the site from which its table was promoted.
pub(super) fn is_forgotten(
    cluster: &ClusterView,
    (key, kind): (&ItemKey, &RequestKind),
    attempt: &RequestAttempt,
    now_us: u64,
) -> bool {
    let is_affected = |key: &ItemKey| {
        let table = cluster.table(key.table());
        table.is_some_and(|table| may_predate_promotion(table, attempt.sent_us, now_us))
    };
    !attempt.is_first
        && match kind {
            RequestKind::Put { .. }
            | RequestKind::Delete { .. }
            | RequestKind::ApplyOperation { .. }
            | RequestKind::DynamoDbWrite(_) => is_affected(key),
            RequestKind::Transact(transaction) => {
                !transaction.is_read_only()
                    && transaction.parts.iter().any(|part| is_affected(&part.key))
            }
            _ => false,
        }
}
