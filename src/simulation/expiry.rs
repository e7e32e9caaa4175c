//! TTL workload and checks.
//!
//! Simulation time is the true time, which no node knows exactly.
//!
//! Invariants:
//! - An unexpired write is neither removed nor hidden.
//! - Values that expired before an item was recreated do not reappear.
//! - Eventually, only the causal context of an expired item remains in storage.

use super::audit::StoreAudit;
use super::clocks::BEGINNING_US;
use super::coverage::Check;
use super::history::{History, Seen, Write};
use super::{Violation, World};
use crate::protocol::context::Context;
use crate::protocol::effect::StoreRequest;
use crate::protocol::expiry::NEVER_US;
use crate::protocol::replica::Mutation;
use crate::protocol::siblings::SiblingSet;

/// Documented maximum difference between the cluster clock and true time.
const CLOSE_MS: u64 = 1_000;
/// A TTL longer than any run but shorter than the maximum injected clock offset, so that only a
/// wrong clock expires it.
const LASTS_MS: u64 = 1_800_000;
/// Time allowed for removing expired items. Nodes scan all rows every ten anti-entropy intervals,
/// which are up to 20 seconds each.
const REMOVED_WITHIN_MS: u64 = 900_000;

/// Picks the expiry time of a write sent at `now_ms`: a short TTL, a long TTL or `None`.
pub(super) fn end_ms(now_ms: u64, dice: u64) -> Option<u64> {
    match dice % 4 {
        0 | 1 => Some(now_ms + 200 + dice / 4 % 1_500),
        2 => Some(now_ms + LASTS_MS),
        _ => None,
    }
}

/// Converts an expiry in simulation time to the wall clock microseconds used in requests.
pub(super) fn end_us(ends_ms: Option<u64>) -> u64 {
    ends_ms.map_or(NEVER_US, |ends_ms| BEGINNING_US + ends_ms * 1_000)
}

impl World {
    /// Returns the true time, in microseconds since the Unix epoch.
    pub(super) fn true_us(&self) -> u64 {
        BEGINNING_US + self.now_ms * 1_000
    }

    /// Returns true if a node's estimate of cluster time is behind. That can happen while it has
    /// sampled at most one peer's clock since it started, because it then uses the slower clock.
    fn has_slow_time(&self, node: usize) -> bool {
        // Zero the local wall clock, so that a node with no estimate of cluster time counts as
        // behind.
        let mut now = self.now(node);
        now.wall_us = 0;
        let machine = self.machine(node);
        machine.is_some_and(|it| it.shared_us(now) + CLOSE_MS * 1_000 < self.true_us())
    }

    /// Records a client write whose coordinator's cluster clock is behind. That coordinator treats
    /// expired values as live and keeps them as siblings of the write.
    pub(super) fn record_slow_clock(&mut self, node: usize, request: &StoreRequest) {
        if let StoreRequest::Update { mutation, .. } = request
            && let Mutation::Write { draft, .. } = mutation
            && let Some(value) = &draft.value
            && self.has_slow_time(node)
        {
            self.audit.record_slow_clock(value.clone());
        }
    }
}

impl Write {
    /// Returns true if the write is unexpired on every clock within the tolerated error.
    pub(super) fn lasts(&self, now_ms: u64) -> bool {
        self.ends_ms.is_none_or(|ends_ms| ends_ms > now_ms + CLOSE_MS)
    }

    /// Returns true if the write has expired on every clock within the tolerated error.
    fn is_over(&self, now_ms: u64) -> bool {
        self.ends_ms.is_some_and(|ends_ms| ends_ms + CLOSE_MS < now_ms)
    }
}

/// Returns the writes in the history that a causal context covers.
pub(super) fn covered(world: &World, history: &History, context: &Context) -> Seen {
    let mut seen = Seen::default();
    for (number, write) in history.writes.iter().enumerate() {
        let dot = write.value.as_ref().and_then(|value| world.dots.get(value));
        if dot.is_some_and(|dot| context.covers(*dot)) {
            seen.insert(number);
        }
    }
    seen
}

/// Checks a read that reported an item as expired: every write in `covered` must have expired or
/// been superseded.
pub(super) fn on_ended(world: &mut World, history: &History, seen: &Seen, asked_ms: u64) {
    let mut may_be_over = Seen::default();
    for write in &history.writes {
        may_be_over.join(&write.seen);
    }
    if history.writes.iter().any(|write| write.ends_ms.is_some()) {
        world.coverage.record(Check::TtlNotEarly);
    }
    // Consider only the covered writes, because a concurrent write may have recreated the item.
    let now_ms = world.now_ms;
    let writes = history.writes.iter().enumerate();
    let mut lost = writes.filter(|(number, write)| {
        let is_value = write.value.is_some() && seen.contains(*number);
        is_value && write.lasts(now_ms) && !may_be_over.contains(*number)
    });
    if let Some((_, write)) = lost.next() {
        let value = write.value.clone().unwrap_or_default();
        world.violated(1, Some(&history.item), || {
            format!(
                "a read asked at {asked_ms} ms says that the item has ended, and {} has not",
                value.escape_ascii()
            )
        });
    }
}

/// Returns the last durable write that recreated the item after all earlier writes had expired, if
/// any. Ignores writes whose coordinator had a slow clock. No earlier write may appear as its
/// sibling.
pub(super) fn last_recreation(audit: &StoreAudit, history: &History) -> Option<usize> {
    (1..history.writes.len()).rev().find(|&number| {
        let write = &history.writes[number];
        let is_on_time = |value| !audit.had_slow_clock(value);
        let is_durable = write.acknowledged && write.survives;
        let mut earlier = history.writes[..number].iter();
        is_durable
            && write.value.as_ref().is_some_and(is_on_time)
            && earlier.all(|other| other.is_over(write.asked_ms))
    })
}

/// Runs until no node stores a version of an expired item. Skips tables with fewer than three
/// replicas, where one slow clock delays the removal.
pub(super) fn wait_removed(world: &mut World, items: &[History]) -> Result<(), Violation> {
    let left = |world: &World| {
        let now_us = end_us(Some(world.now_ms.saturating_sub(CLOSE_MS)));
        let is_left = |set: SiblingSet| set.has_versions() && set.has_ended(now_us);
        let mut items = items.iter();
        items.position(|history| {
            if history.table.n < 3 {
                return false;
            }
            let (table, key) = (history.table.name, &history.key);
            let mut members = world.members().into_iter();
            members.any(|node| is_left(world.stored(node, table, key)))
        })
    };
    // Wait for all short TTLs to expire.
    world.run(3_000 + CLOSE_MS);
    world.coverage.record(Check::TtlRemoval);
    if world.run_until(REMOVED_WITHIN_MS, |world| left(world).is_none()) {
        return Ok(());
    }
    let place = left(world);
    let of = |world: &World| {
        let history = place.map(|place| &items[place]);
        history.map_or_else(String::new, |history| {
            let members = world.members().into_iter();
            let sets = members.map(|node| {
                let set = world.stored(node, history.table.name, &history.key);
                format!("n{node} {set:?}")
            });
            format!("{}: {}", history.name(), sets.collect::<Vec<_>>().join(", "))
        })
    };
    let item = place.map(|place| items[place].item.clone());
    Err(Violation {
        invariant: 2,
        item,
        at_ms: world.now_ms,
        what: format!("an item that has ended is still stored: {}", of(world)),
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::super::settings::{CALM_UPKEEP, Settings};
    use super::super::tables::RAW_TABLE;
    use super::*;
    use crate::protocol::machine::Upkeep;
    use crate::protocol::message::{Ask, ItemRequest, Response};

    const MINUTE_MS: u64 = 60_000;
    const SESSION_MS: u64 = 30 * MINUTE_MS;
    const EVERY_MS: u64 = MINUTE_MS / 4;

    /// After a simulated day of expiring sessions, only the last few hours' rows may remain.
    #[test]
    #[ignore = "full tier"]
    fn a_day_of_sessions_leaves_no_growing_remainder() {
        let settings = Settings {
            tick_ms: 500,
            gossip_interval_ms: 1_000,
            partitions: 8,
            mixes_releases: false,
            upkeep: Upkeep {
                exchange_interval_ms: MINUTE_MS,
                reap_after_ms: 30 * MINUTE_MS,
                ..CALM_UPKEEP
            },
            ..Settings::quiet(3)
        };
        let mut world = World::new(23, settings);
        assert!(world.run_until(10 * MINUTE_MS, World::is_settled));
        let begun_ms = world.now_ms;
        let mut stored = Vec::new();
        let mut sessions = 0;
        for hour in 1..=24 {
            while world.now_ms < begun_ms + hour * 60 * MINUTE_MS {
                sessions += 1;
                let key = format!("session {sessions}");
                let ends_us = end_us(Some(world.now_ms + SESSION_MS));
                let id =
                    world.ask(sessions % 3, RAW_TABLE, key.as_bytes(), |request| ItemRequest {
                        ask: Ask::Put {
                            client: Context::new(),
                            value: Bytes::from_static(b"alice"),
                            content_type: "text/plain".into(),
                            representation: false,
                        },
                        ends_us: Some(ends_us),
                        timeout_ms: 10_000,
                        ..request
                    });
                world.run(EVERY_MS);
                let told = world.responses.remove(&id);
                assert!(matches!(told, Some(Response::Written { .. })), "{told:?}");
            }
            stored.push(world.nodes[0].disk.store.rows().len());
        }
        // A row lives for its 30-minute TTL, the delay until the expiry scan, and three tombstone
        // GC votes: less than three hours in total.
        let an_hour = (60 * MINUTE_MS / EVERY_MS) as usize;
        let most = stored.iter().copied().max().unwrap_or_default();
        assert!(most < 3 * an_hour, "{stored:?}");
        let (noon, night) = (stored[11], stored[23]);
        assert!(night <= noon + an_hour / 4, "{stored:?}");
    }
}
