//! The presence of a room's clients, such as their names and cursors. It is never stored.
//!
//! Clients send back every change that they receive. An entry therefore belongs to the source that
//! first reported its clock, and only that source or a peer can remove it.

use std::collections::BTreeMap;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use tokio::time::Instant;

use crate::frames::PresenceEntry;

/// How long an entry lasts without renewal, as in the clients, which renew it twice as often.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of entries per socket. A browser forwards those of its other tabs.
const MAX_ENTRIES_PER_SOCKET: usize = 32;
/// Maximum size of a room's entries, which each new client receives.
const MAX_BYTES: usize = 1 << 20;
/// The memory of an entry without its state.
const ENTRY_BYTES: usize = 128;

/// Where a message came from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    Socket(u64),
    Peer(NodeId),
}

struct Record {
    entry: PresenceEntry,
    owner: Source,
    updated_at: Instant,
}

/// The result of applying reported entries.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Changes {
    /// The entries to send to everyone.
    pub accepted: Vec<PresenceEntry>,
    /// Removals to send back. A reconnected client that receives its own advances its clock.
    pub outdated: Vec<PresenceEntry>,
}

/// The entries of a room, including recent removals.
#[derive(Default)]
pub struct Presence {
    records: BTreeMap<u64, Record>,
    bytes: usize,
}

fn size_bytes(entry: &PresenceEntry) -> usize {
    ENTRY_BYTES + entry.state.as_ref().map_or(0, |state| state.len())
}

impl Presence {
    /// Applies the entries that `source` has reported. Ignores those that exceed a bound.
    pub fn apply(&mut self, source: Source, entries: Vec<PresenceEntry>, now: Instant) -> Changes {
        let mut changes = Changes::default();
        for entry in entries {
            let known = self.records.get(&entry.client);
            let is_from_peer = matches!(source, Source::Peer(_));
            let is_newer = match (known, &entry.state) {
                (None, state) => state.is_some(),
                (Some(known), Some(_)) => entry.clock > known.entry.clock,
                (Some(known), None) => {
                    (is_from_peer || known.owner == source)
                        && known.entry.state.is_some()
                        && entry.clock >= known.entry.clock
                }
            };
            if !is_newer {
                let removal =
                    known.filter(|known| known.entry.state.is_none() && entry.state.is_some());
                changes.outdated.extend(removal.map(|known| known.entry.clone()));
                continue;
            }
            let bytes =
                self.bytes + size_bytes(&entry) - known.map_or(0, |known| size_bytes(&known.entry));
            let has_room = is_from_peer
                || known.is_some_and(|known| known.owner == source)
                || self.entries(|owner| owner == source).len() < MAX_ENTRIES_PER_SOCKET;
            if has_room && bytes <= MAX_BYTES {
                self.bytes = bytes;
                changes.accepted.push(entry.clone());
                self.records.insert(entry.client, Record { entry, owner: source, updated_at: now });
            }
        }
        changes
    }

    /// Returns the present clients whose source satisfies `is_included`.
    pub fn entries(&self, is_included: impl Fn(Source) -> bool) -> Vec<PresenceEntry> {
        let records = self.records.values();
        let records =
            records.filter(|record| record.entry.state.is_some() && is_included(record.owner));
        records.map(|record| record.entry.clone()).collect()
    }

    /// Removes the clients of a source that is gone, and returns the removals.
    pub fn remove(&mut self, source: Source, now: Instant) -> Vec<PresenceEntry> {
        let present = self.entries(|owner| owner == source).into_iter();
        let removals = present.map(|entry| PresenceEntry { state: None, ..entry });
        self.apply(source, removals.collect(), now).accepted
    }

    /// Forgets the entries that were not renewed. The clients do the same.
    pub fn expire(&mut self, now: Instant) {
        self.records.retain(|_, record| now < record.updated_at + TIMEOUT);
        self.bytes = self.records.values().map(|record| size_bytes(&record.entry)).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADA: Source = Source::Socket(1);
    const BOB: Source = Source::Socket(2);

    fn entry(client: u64, clock: u64, state: Option<&str>) -> Vec<PresenceEntry> {
        vec![PresenceEntry { client, clock, state: state.map(|state| state.to_owned().into()) }]
    }

    #[test]
    fn echoes_neither_take_over_nor_remove_nor_restore_an_entry() {
        let (mut presence, now) = (Presence::default(), Instant::now());
        let (present, removed) = (entry(7, 3, Some("{}")), entry(7, 3, None));
        assert_eq!(presence.apply(ADA, present.clone(), now).accepted, present);
        assert_eq!(presence.apply(BOB, present.clone(), now), Changes::default());
        assert_eq!(presence.apply(BOB, removed.clone(), now), Changes::default());
        assert_eq!(presence.remove(BOB, now), []);
        assert_eq!(presence.remove(ADA, now), removed);
        assert_eq!(
            presence.apply(BOB, present, now),
            Changes { accepted: vec![], outdated: removed }
        );
        assert_eq!(presence.apply(BOB, entry(7, 4, Some("{}")), now).accepted.len(), 1);
    }

    #[test]
    fn entries_are_bounded_until_they_expire() {
        let (mut presence, now) = (Presence::default(), Instant::now());
        let many = (0..100).flat_map(|client| entry(client, 1, Some("{}"))).collect();
        assert_eq!(presence.apply(ADA, many, now).accepted.len(), MAX_ENTRIES_PER_SOCKET);
        let large = entry(100, 1, Some(&"1".repeat(MAX_BYTES - ENTRY_BYTES)));
        assert_eq!(presence.apply(BOB, large.clone(), now), Changes::default());
        presence.expire(now + TIMEOUT);
        assert_eq!(presence.apply(BOB, large, now).accepted.len(), 1);
    }
}
