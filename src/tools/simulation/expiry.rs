//! TTL workload and checks.
//!
//! Simulation time is the true time, which no node knows exactly.
//!
//! Invariants:
//! - An unexpired write is neither removed nor hidden.
//! - Values that expired before an item was recreated do not reappear.
//! - Eventually, only the causal context of an expired item remains in storage.

use kinfold_causality::context::Context;
use kinfold_causality::expiry::NEVER_EXPIRES_US;
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::replica::Mutation;

use crate::audit::StoreAudit;
use crate::clocks::START_TIME_US;
use crate::coverage::Check;
use crate::history::{ClientWrite, ItemHistory, WriteSet};
use crate::{Simulation, Violation};

/// Documented maximum difference between the cluster clock and true time.
const MAX_CLOCK_ERROR_MS: u64 = 1_000;
/// A TTL longer than any run but shorter than the maximum injected clock offset, so that an item
/// with this TTL can expire only because of a wrong clock.
const LONG_TTL_MS: u64 = 1_800_000;
/// Time allowed for removing expired items. Nodes scan all rows every ten anti-entropy intervals,
/// which are up to 20 seconds each.
const REMOVAL_TIMEOUT_MS: u64 = 900_000;

/// Picks the expiry time of a write sent at `now_ms`: a short TTL, a long TTL or `None`.
pub(super) fn random_expiry_ms(now_ms: u64, random_value: u64) -> Option<u64> {
    match random_value % 4 {
        0 | 1 => Some(now_ms + 200 + random_value / 4 % 1_500),
        2 => Some(now_ms + LONG_TTL_MS),
        _ => None,
    }
}

/// Converts an expiry in simulation time to the wall clock microseconds used in requests.
pub(super) fn to_expiry_us(expires_at_ms: Option<u64>) -> u64 {
    expires_at_ms.map_or(NEVER_EXPIRES_US, |expires_at_ms| START_TIME_US + expires_at_ms * 1_000)
}

impl Simulation {
    /// Returns the true time, in microseconds since the Unix epoch.
    pub(super) fn true_time_us(&self) -> u64 {
        START_TIME_US + self.now_ms * 1_000
    }

    /// Returns true if a node's estimate of cluster time lags the true time by more than the
    /// tolerated error. Such a lag is possible while the node knows only its own clock and at most
    /// one peer's, because it then follows the slower clock.
    fn cluster_clock_is_behind(&self, node: usize) -> bool {
        // Zero the local wall clock, so that a node with no estimate of cluster time counts as
        // behind.
        let mut now = self.now(node);
        now.wall_us = 0;
        let machine = self.machine(node);
        machine.is_some_and(|machine| {
            machine.cluster_time_us(now) + MAX_CLOCK_ERROR_MS * 1_000 < self.true_time_us()
        })
    }

    /// Records a client write, and whether its coordinator's cluster clock is behind. If so, it treats
    /// expired values as live and keeps them as siblings of the write.
    pub(super) fn record_slow_clock(&mut self, node: usize, request: &StoreRequest) {
        if let StoreRequest::Update { mutation, .. } = request
            && let Mutation::Write { write, .. } = mutation
            && let Some(value) = &write.value
        {
            self.audit.record_execution(value, self.cluster_clock_is_behind(node));
        }
    }
}

impl ClientWrite {
    /// Returns true if the write is unexpired on every clock within the tolerated error.
    pub(super) fn is_definitely_live(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_none_or(|expires_at_ms| expires_at_ms > now_ms + MAX_CLOCK_ERROR_MS)
    }

    /// Returns true if the write has expired on every clock within the tolerated error.
    fn is_definitely_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|expires_at_ms| expires_at_ms + MAX_CLOCK_ERROR_MS < now_ms)
    }
}

/// Returns the writes in the history that a causal context covers.
pub(super) fn covered_writes(
    sim: &Simulation,
    history: &ItemHistory,
    context: &Context,
) -> WriteSet {
    let mut covered_indices = WriteSet::default();
    for (write_index, write) in history.writes.iter().enumerate() {
        let dot = write.value.as_ref().and_then(|value| sim.dot_by_value.get(value));
        if dot.is_some_and(|dot| context.covers(*dot)) {
            covered_indices.insert(write_index);
        }
    }
    covered_indices
}

/// Checks a read that reported an item as expired: every write in `covered` must have expired or
/// been superseded.
pub(super) fn check_expired_read(
    sim: &mut Simulation,
    history: &ItemHistory,
    covered: &WriteSet,
    sent_at_ms: u64,
) {
    let mut maybe_superseded = WriteSet::default();
    for write in &history.writes {
        maybe_superseded.union_with(&write.observed_writes);
    }
    if history.writes.iter().any(|write| write.expires_at_ms.is_some()) {
        sim.coverage.record(Check::TtlNotEarly);
    }
    // Check only the writes that the read's causal context covers, because a concurrent write may
    // have recreated the item.
    let now_ms = sim.now_ms;
    let writes = history.writes.iter().enumerate();
    let mut lost_writes = writes.filter(|(write_index, write)| {
        let is_covered_put = write.value.is_some() && covered.contains(*write_index);
        is_covered_put
            && write.is_definitely_live(now_ms)
            && !maybe_superseded.contains(*write_index)
    });
    if let Some((_, write)) = lost_writes.next() {
        let value = write.value.clone().unwrap_or_default();
        sim.report_violation(1, Some(&history.item_key), || {
            format!(
                "a read sent at {sent_at_ms} ms reported the item as expired, but {} is live",
                value.escape_ascii()
            )
        });
    }
}

/// Returns the index of the last durable write that recreated the item after all earlier writes had
/// expired, if any. Ignores writes whose coordinator had a slow clock, and delayed writes that such
/// a write overtook, because it made the item live again.
pub(super) fn last_recreating_write(audit: &StoreAudit, history: &ItemHistory) -> Option<usize> {
    (1..history.writes.len()).rev().find(|&write_index| {
        let write = &history.writes[write_index];
        let had_accurate_clock = |value| !audit.had_slow_clock(value);
        let was_overtaken = |value| {
            let later_writes = history.writes[write_index + 1..].iter();
            later_writes.filter_map(|later_write| later_write.value.as_ref()).any(|later_value| {
                audit.had_slow_clock(later_value) && audit.was_executed_before(later_value, value)
            })
        };
        let is_durable = write.acknowledged && write.must_survive;
        let mut earlier_writes = history.writes[..write_index].iter();
        is_durable
            && write.value.as_ref().is_some_and(had_accurate_clock)
            && earlier_writes
                .all(|earlier_write| earlier_write.is_definitely_expired(write.sent_at_ms))
            && !write.value.as_ref().is_some_and(was_overtaken)
    })
}

/// Runs until no node stores a version of an expired item. Skips tables with fewer than three
/// replicas, where one slow clock delays the removal.
pub(super) fn wait_for_expired_removal(
    sim: &mut Simulation,
    items: &[ItemHistory],
) -> Result<(), Violation> {
    let find_stored_expired_item = |sim: &Simulation| {
        let now_us = to_expiry_us(Some(sim.now_ms.saturating_sub(MAX_CLOCK_ERROR_MS)));
        let is_expired_but_stored = |set: SiblingSet| set.has_versions() && set.is_expired(now_us);
        let mut items = items.iter();
        items.position(|history| {
            if history.table.replication_factor < 3 {
                return false;
            }
            let (table, key) = (history.table.name, &history.key);
            let mut members = sim.members().into_iter();
            members.any(|node| is_expired_but_stored(sim.stored_state(node, table, key)))
        })
    };
    // Wait for all short TTLs to expire.
    sim.run(3_000 + MAX_CLOCK_ERROR_MS);
    sim.coverage.record(Check::TtlRemoval);
    if sim.run_until(REMOVAL_TIMEOUT_MS, |sim| find_stored_expired_item(sim).is_none()) {
        return Ok(());
    }
    let index = find_stored_expired_item(sim);
    let describe_replicas = |sim: &Simulation| {
        let history = index.map(|index| &items[index]);
        history.map_or_else(String::new, |history| {
            let members = sim.members().into_iter();
            let replica_descriptions = members.map(|node| {
                let set = sim.stored_state(node, history.table.name, &history.key);
                format!("n{node} {set:?}")
            });
            format!("{}: {}", history.name(), replica_descriptions.collect::<Vec<_>>().join(", "))
        })
    };
    let item = index.map(|index| items[index].item_key.clone());
    let message = format!("an expired item is still stored: {}", describe_replicas(sim));
    Err(sim.new_violation(2, item.as_ref(), message))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kinfold_protocol::machine::RepairSettings;
    use kinfold_protocol::message::{ItemRequest, Response};

    use super::*;
    use crate::client_requests::put_text;
    use crate::settings::{NORMAL_REPAIR, SimSettings};
    use crate::tables::RAW_TABLE;

    const MINUTE_MS: u64 = 60_000;
    const SESSION_TTL_MS: u64 = 30 * MINUTE_MS;
    const SESSION_INTERVAL_MS: u64 = MINUTE_MS / 4;

    /// After a simulated day of expiring sessions, only the last few hours' rows may remain.
    #[test]
    #[ignore = "full tier"]
    fn expiring_sessions_keep_row_count_bounded() {
        let settings = SimSettings {
            tick_ms: 500,
            gossip_interval_ms: 1_000,
            partitions: 8,
            repair: RepairSettings {
                anti_entropy_interval_ms: MINUTE_MS,
                tombstone_grace_ms: 30 * MINUTE_MS,
                ..NORMAL_REPAIR
            },
            ..SimSettings::fault_free(3)
        };
        let mut sim = Simulation::new(23, settings);
        assert!(sim.run_until(10 * MINUTE_MS, Simulation::is_stable));
        let start_ms = sim.now_ms;
        let mut hourly_row_counts = Vec::new();
        let mut session_count = 0;
        for hour in 1..=24 {
            while sim.now_ms < start_ms + hour * 60 * MINUTE_MS {
                session_count += 1;
                let key = format!("session {session_count}");
                let expires_at_us = to_expiry_us(Some(sim.now_ms + SESSION_TTL_MS));
                let id =
                    sim.send_request(session_count % 3, RAW_TABLE, key.as_bytes(), |request| {
                        ItemRequest {
                            operation: put_text(Context::new(), Bytes::from_static(b"alice")),
                            expires: Some(expires_at_us).into(),
                            timeout_ms: 10_000,
                            ..request
                        }
                    });
                sim.run(SESSION_INTERVAL_MS);
                let response = sim.responses.remove(&id);
                assert!(matches!(response, Some(Response::Written { .. })), "{response:?}");
            }
            hourly_row_counts.push(sim.nodes[0].disk.memory().rows().len());
        }
        // Expect fewer than three hours' worth of rows: a row remains for its 30-minute TTL, then
        // until the next expiry scan, and then until the replicas agree to garbage-collect its
        // tombstone.
        let sessions_per_hour = (60 * MINUTE_MS / SESSION_INTERVAL_MS) as usize;
        let peak_rows = hourly_row_counts.iter().copied().max().unwrap_or_default();
        assert!(peak_rows < 3 * sessions_per_hour, "{hourly_row_counts:?}");
        let (rows_at_12h, rows_at_24h) = (hourly_row_counts[11], hourly_row_counts[23]);
        assert!(rows_at_24h <= rows_at_12h + sessions_per_hour / 4, "{hourly_row_counts:?}");
    }
}
