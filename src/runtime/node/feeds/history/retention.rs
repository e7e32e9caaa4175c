//! Determines which part of a table's history is complete, from the Raft groups' trim states.
//!
//! Kinfold 0.3 does not track the records that expire. For the time during which it may have led a
//! group, the results are conservative estimates based on the retention period.

use std::time::Duration;

use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::{CreationVersions, Table};
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::derivations::{history_definition, recorded_history};
use kinfold_strict::derived::history::TrimState;
use kinfold_strict::request::{ChangeQuery, ChangeQueryStart, RequestKind, Response};

use crate::strict_client::{StrictClient, background_request, table_request};

/// How long a table change waits for the Raft groups, in milliseconds: enough for a leader election.
const MAX_SYNC_WAIT_MS: u64 = 5_000;
/// Number of Raft groups from which a record, which may be large, is read at the same time.
const MAX_CONCURRENT_GROUPS: usize = 16;

impl StrictClient<'_> {
    /// Reads the trim state of a table's history from each group. A group without one is reported
    /// as untracked until now. The read makes the leader update a state that is out of date.
    pub async fn history_trim_states(
        self,
        table: &Table,
        groups: &[Partition],
    ) -> Result<Vec<TrimState>, Rejection> {
        let history = recorded_history(table).ok_or(Rejection::CursorExpired)?;
        let key = history.key_prefix.trim_state_key(table.id);
        let requests =
            groups.iter().map(|group| background_request(*group, key.clone(), RequestKind::Get));
        let rows = self.get_all(requests.collect()).await?;
        let untracked = TrimState {
            tracked_since_us: self.0.cluster.cluster_time_us(),
            has_untracked_past: true,
            ..TrimState::default()
        };
        Ok(rows
            .iter()
            .map(|row| row.as_ref().and_then(TrimState::from_row).unwrap_or(untracked))
            .collect())
    }

    /// Returns true if records with a TTL of `expires_at_us` or later may have been removed without
    /// the groups' leaders reporting it. That happens only under kinfold 0.3.
    pub async fn may_have_untracked_gap(
        self,
        table: &Table,
        groups: &[Partition],
        expires_at_us: u64,
    ) -> Result<bool, Rejection> {
        if expires_at_us > self.0.cluster.cluster_time_us() {
            return Ok(false);
        }
        let states = self.history_trim_states(table, groups).await?;
        Ok(states
            .iter()
            .any(|state| state.has_untracked_past && expires_at_us <= state.tracked_since_us))
    }

    /// Returns the time after which the table's history has every change, in microseconds since the
    /// Unix epoch. The time is never before the table's creation. Fails if the table has no history.
    pub async fn history_complete_since_us(self, table: &Table) -> Result<u64, Rejection> {
        let (Some(history), Some(versions)) = (recorded_history(table), &table.creation_versions)
        else {
            return Err(Rejection::CursorExpired);
        };
        let groups = self.groups();
        self.sync_index_definitions(table, groups.clone(), None).await?;
        let states = self.history_trim_states(table, &groups).await?;
        let mut oldest_record_us = u64::MAX;
        if states.iter().any(|state| state.has_untracked_past) {
            let query = ChangeQuery {
                start: ChangeQueryStart::Oldest,
                limit: 1,
                max_bytes: 1,
                until: None,
            };
            let kind = RequestKind::ReadHistory(history.key_prefix, query);
            let first_time_us = |response| match response {
                Response::Changes(batch) => {
                    Some(batch.changes.first().map(|row| row.changed_at_us))
                }
                _ => None,
            };
            for batch in groups.chunks(MAX_CONCURRENT_GROUPS) {
                let requests =
                    batch.iter().map(|group| table_request(table.id, *group, kind.clone()));
                let times_us = self.request_all(requests.collect(), first_time_us).await?;
                oldest_record_us = times_us.into_iter().flatten().fold(oldest_record_us, u64::min);
            }
        }
        Ok(complete_since_us(&states, versions, history.retention_us, oldest_record_us))
    }

    /// Waits until the Raft groups have logged a table's history definition, if it differs from
    /// that of `previous`. After a failure, index maintenance sends the definition instead.
    pub(crate) async fn sync_changed_history(
        self,
        name: &str,
        previous: Option<&Table>,
        timeout_ms: u64,
    ) {
        let Some(table) = self.0.cluster.tables().get(name).cloned() else { return };
        if table.definition.history.is_none()
            || history_definition(&table) == previous.and_then(history_definition)
        {
            return;
        }
        let timeout = Duration::from_millis(timeout_ms.min(MAX_SYNC_WAIT_MS));
        let mut groups = self.groups();
        if previous.is_none() {
            // A new table has no earlier writes, so one group is enough to record the start time.
            groups.truncate(1);
        }
        let sync = self.sync_index_definitions(&table, groups, None);
        if !matches!(tokio::time::timeout(timeout, sync).await, Ok(Ok(_))) {
            tracing::info!(table = %table.name, "some partitions will apply the new history setting later");
        }
    }

    /// Makes these Raft groups schedule trimming by the table's current retention period. Returns
    /// whether all of them already do.
    pub async fn apply_history_retention(
        self,
        table: &Table,
        groups: &[Partition],
    ) -> Result<bool, Rejection> {
        let Some(history) = recorded_history(table) else { return Ok(true) };
        let states = self.history_trim_states(table, groups).await?;
        Ok(states.iter().all(|state| state.retention_us == history.retention_us))
    }
}

/// Combines the trim states of all groups into the time after which no record is missing.
fn complete_since_us(
    states: &[TrimState],
    versions: &CreationVersions,
    retention_us: u64,
    oldest_record_us: u64,
) -> u64 {
    // The earliest time at which the history is known to have existed.
    let first_seen_us =
        states.iter().map(|state| state.tracked_since_us).fold(oldest_record_us, u64::min);
    let group_since_us = |state: &TrimState| {
        let start_us = if state.has_untracked_past && !versions.has_retention_changed {
            first_seen_us.max(state.tracked_since_us.saturating_sub(retention_us))
        } else if state.has_untracked_past || versions.history_version > 0 {
            state.tracked_since_us
        } else {
            // The history was created with the table, so the group had no earlier writes.
            first_seen_us
        };
        start_us.max(state.trimmed_until_us)
    };
    states.iter().map(group_since_us).max().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_complete_after_its_start_and_the_last_loss() {
        // The groups began tracking at 500 and 510. The retention period is 100.
        for (
            has_untracked_past,
            history_version,
            has_retention_changed,
            trimmed_until_us,
            oldest_us,
            expected,
        ) in [
            (false, 0, true, 0, u64::MAX, 500),
            (false, 2, false, 0, u64::MAX, 510),
            (false, 0, true, 700, u64::MAX, 700),
            (true, 0, false, 0, 405, 410),
            (true, 2, false, 0, 450, 450),
            (true, 0, true, 0, 450, 510),
        ] {
            let states = [500, 510].map(|tracked_since_us| TrimState {
                tracked_since_us,
                has_untracked_past,
                trimmed_until_us,
                ..TrimState::default()
            });
            let versions = CreationVersions {
                history_version,
                has_retention_changed,
                ..CreationVersions::default()
            };
            assert_eq!(complete_since_us(&states, &versions, 100, oldest_us), expected);
        }
    }
}
