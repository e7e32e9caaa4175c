//! Serves the change feed of strict tables.
//!
//! A cursor holds one position per Raft group. All groups are polled in parallel, and those without
//! changes respond without reading their store. During a long poll, local replicas signal their
//! changes, so only those groups are polled again. Groups without a local replica are polled every
//! second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Node, lock};
use crate::protocol::catalog::Table;
use crate::protocol::changes::{
    Begin, Changes, ChangesAsk, Cursor, Followed as Place, Reached, Seen,
};
use crate::protocol::effect::{PageItem, StoreRequest};
use crate::protocol::groups::{StrictItem, forms};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::message::{Refusal, Response};
use crate::protocol::siblings::StateHash;
use crate::protocol::strict::entry::Change;
use crate::protocol::strict::request::{
    Ask, Begin as From, Changed, Following, Left, Response as Told, Version,
};
use crate::protocol::strict::storage::StrictRequest;

/// Timeout for a Raft group's response, long enough to span a leader election.
const TIMEOUT_MS: u64 = 5_000;
/// Poll interval for Raft groups that have no local replica or have more changes pending.
const LOOK_ELSEWHERE_MS: u64 = 1_000;
/// Fallback poll interval for Raft groups with a local replica, which may be lagging.
const LOOK_MS: u64 = 10_000;
/// Delay between a change notification and the next poll, so that a burst of changes is returned
/// together.
const REST: Duration = Duration::from_millis(10);
/// Approximate size limit of one Raft group's response. Hundreds of groups may respond at once.
const MAX_GROUP_BYTES: u32 = 64 << 10;

/// Builds the request sent to each Raft group: a change feed read or a history read.
type Asking<'a> = &'a (dyn Fn(Following) -> Ask + Sync);

/// Registry of the clients that are long-polling change feeds of strict tables.
#[derive(Default)]
pub(crate) struct Followers {
    /// Number of tables with subscribers, readable without taking the lock.
    count: AtomicUsize,
    tables: Mutex<BTreeMap<TableId, Arc<Heard>>>,
}

/// Wakes a table's change feed subscribers when a local replica applies writes.
#[derive(Default)]
struct Heard {
    /// Number of local commits that changed the table, per partition.
    changes: Mutex<BTreeMap<Partition, u64>>,
    changed: Notify,
}

impl Heard {
    fn note(&self, partition: Partition) {
        *lock(&self.changes).entry(partition).or_default() += 1;
        self.changed.notify_waiters();
    }

    fn of(&self, partition: Partition) -> u64 {
        let changes = lock(&self.changes);
        changes.get(&partition).copied().unwrap_or_default()
    }
}

impl Followers {
    /// Wakes the subscribers of the tables that this store request modifies.
    pub fn on_store(&self, request: &StoreRequest) {
        let StoreRequest::Strict(StrictRequest::Commit(commit)) = request else {
            return;
        };
        let has_copied = commit.copied.is_some();
        if commit.apply.is_empty() && !has_copied || self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let writes = commit.apply.iter().flat_map(|entry| entry.command.writes());
        let writes = writes.filter(|write| write.change != Change::Keep);
        let written: BTreeSet<TableId> = writes.map(|write| write.key.table()).collect();
        for (table, heard) in &*lock(&self.tables) {
            if has_copied || written.contains(table) {
                heard.note(commit.group);
            }
        }
    }

    /// Wakes all subscribers so that they can respond before the node shuts down.
    pub fn end(&self) {
        let tables = lock(&self.tables);
        tables.values().for_each(|heard| heard.changed.notify_waiters());
    }
}

/// Registers one long-polling client as a table's subscriber until dropped.
struct Waiting<'n> {
    followers: &'n Followers,
    table: TableId,
    heard: Arc<Heard>,
}

impl<'n> Waiting<'n> {
    fn new(followers: &'n Followers, table: TableId) -> Self {
        let mut tables = lock(&followers.tables);
        let heard = tables.entry(table).or_default().clone();
        followers.count.store(tables.len(), Ordering::Relaxed);
        Waiting { followers, table, heard }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut tables = lock(&self.followers.tables);
        // Drop the reference under the lock, so that the last of several concurrent drops removes
        // the entry.
        drop(std::mem::take(&mut self.heard));
        if tables.get(&self.table).is_some_and(|heard| Arc::strong_count(heard) == 1) {
            tables.remove(&self.table);
        }
        self.followers.count.store(tables.len(), Ordering::Relaxed);
    }
}

/// A change feed reader's position and polling state for one Raft group.
struct Group {
    partition: Partition,
    place: From,
    /// The partition's local change count at the last poll, or `None` to force a poll in the next
    /// round.
    heard: Option<u64>,
    /// Monotonic time at which the Raft group was last polled.
    asked_ms: u64,
    /// Whether this node has a replica of the group, and so is notified of its changes.
    is_here: bool,
    /// If the group has unread changes, a lower bound on their time, in microseconds since the Unix
    /// epoch.
    unread_us: Option<u64>,
}

impl Group {
    /// Returns the time of the group's next poll, unless a notification arrives first.
    fn due_ms(&self) -> u64 {
        let is_sure = self.is_here && self.heard.is_some();
        self.asked_ms + if is_sure { LOOK_MS } else { LOOK_ELSEWHERE_MS }
    }
}

impl Node {
    /// Reads one page of a strict table's change feed.
    pub(super) async fn strict_changes(
        &self,
        table: &Table,
        ask: ChangesAsk,
    ) -> Result<Changes, Refusal> {
        let (changed, cursor, more) = self.follow_groups(table, ask, &Ask::Follow).await?;
        let items = changed.into_iter().map(shown).collect();
        Ok(Changes { items, cursor, more })
    }

    /// Polls the Raft groups until there are changes or the wait time ends. Returns the changes,
    /// the next cursor, and whether more are available.
    pub(super) async fn follow_groups(
        &self,
        table: &Table,
        ask: ChangesAsk,
        asking: Asking<'_>,
    ) -> Result<(Vec<Changed>, Cursor, bool), Refusal> {
        let count = self.partition_count();
        let places = match &ask.begin {
            Begin::Now => vec![From::Now; count as usize],
            Begin::Start => vec![From::Start; count as usize],
            Begin::After(cursor) if ask.limit > 0 => places(cursor, count)?,
            Begin::After(cursor) => return Ok((Vec::new(), cursor.clone(), false)),
        };
        let now_ms = || self.ports.clock.now().monotonic_ms;
        let begun_ms = now_ms();
        let waiting = Waiting::new(&self.followers, table.id);
        let heard = &waiting.heard;
        let mut groups = self.groups_at(places);
        loop {
            let mut changed = std::pin::pin!(heard.changed.notified());
            changed.as_mut().enable();
            let looked_ms = now_ms();
            let is_due = |group: &&mut Group| {
                group.due_ms() <= looked_ms || group.heard != Some(heard.of(group.partition))
            };
            let due: Vec<&mut Group> = groups.iter_mut().filter(is_due).collect();
            let (items, more) = self.follow((table, asking), due, heard, ask.limit).await?;
            let left_ms = (begun_ms + ask.wait_ms).saturating_sub(now_ms());
            if !items.is_empty() || left_ms == 0 || self.draining.load(Ordering::Relaxed) {
                return Ok((items, self.cursor(&groups), more));
            }
            let next_ms = groups.iter().map(Group::due_ms).min().unwrap_or_default();
            let patience_ms = next_ms.saturating_sub(now_ms()).min(left_ms);
            // Poll again after either a notification or the timeout.
            let patience = Duration::from_millis(patience_ms);
            if tokio::time::timeout(patience, changed).await.is_ok() {
                tokio::time::sleep(REST).await;
            }
        }
    }

    /// Creates the polling state of every Raft group, starting at the given positions.
    fn groups_at(&self, places: Vec<From>) -> Vec<Group> {
        let machine = self.machine.lock();
        let group = |(partition, place)| Group {
            partition: Partition(partition),
            place,
            heard: None,
            asked_ms: 0,
            unread_us: None,
            is_here: machine.holds_strict(Partition(partition)),
        };
        (0..).zip(places).map(group).collect()
    }

    /// Polls the given Raft groups once and advances their positions. Returns the changes and
    /// whether more are available.
    async fn follow(
        &self,
        (table, asking): (&Table, Asking<'_>),
        mut groups: Vec<&mut Group>,
        heard: &Heard,
        limit: u32,
    ) -> Result<(Vec<Changed>, bool), Refusal> {
        let asked_ms = self.ports.clock.now().monotonic_ms;
        let question = |group: &mut &mut Group| {
            (group.heard, group.asked_ms) = (Some(heard.of(group.partition)), asked_ms);
            StrictItem {
                partition: group.partition,
                // Placeholder key: only its table id is used.
                key: ItemKey::new(table.id, &[0], None),
                ask: asking(Following {
                    begin: group.place,
                    limit: limit.max(1),
                    max_bytes: MAX_GROUP_BYTES,
                }),
                attempt: None,
                timeout_ms: TIMEOUT_MS,
            }
        };
        let questions = groups.iter_mut().map(question);
        let told = self.stricts(questions.collect()).await;
        let mut parts = Vec::with_capacity(told.len());
        for told in told {
            match told {
                Told::Followed(followed) => parts.push(followed),
                Told::Refused(refusal) => return Err(self.in_words_of_pages(refusal)),
                other => unreachable!("a reader of changes is not answered by {other:?}"),
            }
        }
        // Rotate the starting group, so that a busy group cannot starve the others.
        let first = self.ports.clock.now().monotonic_ms as usize % parts.len().max(1);
        let (mut items, mut more) = (Vec::new(), false);
        let mut parts: Vec<_> = parts.into_iter().enumerate().collect();
        parts.rotate_left(first);
        for (place, followed) in parts {
            let group = &mut groups[place];
            let made_us = |changed: &Changed| changed.at_us;
            if items.len() + followed.changes.len() > limit as usize {
                (group.heard, more) = (None, true);
                group.unread_us = followed.changes.first().map(made_us);
                continue;
            }
            group.unread_us = followed.changes.last().filter(|_| !followed.done).map(made_us);
            if !followed.done {
                (group.heard, more) = (None, true);
            }
            group.place = From::After(followed.reached);
            items.extend(followed.changes);
        }
        Ok((items, more))
    }

    /// Encodes the groups' positions as a cursor. Their versions are close together, so they are
    /// stored as deltas from the minimum.
    fn cursor(&self, groups: &[Group]) -> Cursor {
        let reached = groups.iter().map(|group| match group.place {
            From::After(Version(version)) => version,
            From::Now | From::Start => 0,
        });
        let least = reached.clone().min().unwrap_or_default();
        let partitions = groups.iter().map(|group| group.partition);
        // A group may have unseen changes as old as one poll interval.
        let asked_us = self.shared_us().saturating_sub(LOOK_MS * 1_000);
        let unread = groups.iter().filter_map(|group| group.unread_us);
        Cursor {
            since_us: unread.fold(asked_us, u64::min),
            followed: vec![Place {
                node: NodeId::NOBODY,
                partitions: partitions.collect(),
                reached: Reached {
                    log: least,
                    after: reached.map(|version| version - least).collect(),
                },
                seen: Seen::default(),
            }],
        }
    }

    /// Makes all Raft groups start recording a strict table's changes, and waits up to `timeout_ms`
    /// for them.
    pub(super) async fn begin_notes_of(&self, name: &str, timeout_ms: u64) {
        let Some(table) = self.tables().get(name).cloned() else {
            return;
        };
        let ask = ChangesAsk { table: table.id, begin: Begin::Now, limit: 0, wait_ms: 0 };
        let asked = self.strict_changes(&table, ask);
        let begun = tokio::time::timeout(Duration::from_millis(timeout_ms), asked).await;
        if !matches!(begun, Ok(Ok(_))) {
            tracing::warn!(table = name, "its changes are kept from its first reader on");
        }
    }
}

/// Decodes a cursor into one position per Raft group. Fails if it does not match the partition
/// count.
fn places(cursor: &Cursor, count: u32) -> Result<Vec<From>, Refusal> {
    let [only] = &cursor.followed[..] else {
        return Err(Refusal::ChangesGone);
    };
    let Reached { log, after } = &only.reached;
    if after.len() != count as usize {
        return Err(Refusal::ChangesGone);
    }
    let place = |after: &u64| match log.saturating_add(*after) {
        // Version 0 means that the group was left out of the first page, so read it from the start.
        0 => From::Start,
        version => From::After(Version(version)),
    };
    Ok(after.iter().map(place).collect())
}

/// Converts a strict-table change to the item format returned to clients.
pub(super) fn shown(changed: Changed) -> PageItem {
    let Changed { key, at, at_us, left } = changed;
    let expired = left == Left::Ended;
    match left {
        Left::Item(item) => PageItem {
            key,
            written_at_us: item.written_us,
            state: forms::set(&item).hash(),
            response: Response::Value(forms::value(*item)),
            expired,
        },
        Left::Nothing | Left::Ended => PageItem {
            key,
            written_at_us: at_us,
            state: StateHash::OF_NOTHING,
            // The context carries the version at which the item was deleted.
            response: Response::Absent { context: Some(forms::context(Some(at))) },
            expired,
        },
    }
}
