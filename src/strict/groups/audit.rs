//! Replica consistency check: verifies that the members of a group have identical rows at the same
//! log index.
//!
//! Checksums detect bit rot, but not rows that are missing, left over or wrong after a lost disk
//! write or a bug. Each node therefore cycles through the groups that it leads and compares their
//! replicas, one page at a time.
//!
//! Writes continue during the check. The leader picks a log index and records the keys that later
//! entries change. All members then read the page, and only the unchanged keys are compared.
//!
//! Guarantees: a node without write traffic sends no audit requests. A difference is reported only
//! if a second read confirms it. The audit repairs nothing, because it cannot know which replica is
//! correct.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::super::entry::{Command, Entry, Index};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{Mark, Page, StrictReply, StrictRequest};
use super::Groups;
use super::copying::PAGE_BYTES;
use super::group::Group;
use super::messages::Talk;
use super::shell::{Job, Shell};

/// The interval between audited pages, in milliseconds. Each member reads and sends the page, which
/// should be negligible next to client traffic.
const EVERY_MS: u64 = 10_000;
/// The time that members get to apply the chosen entry, and again to send their page, in
/// milliseconds. Covers a heartbeat and a store commit, with a margin.
const PATIENCE_MS: u64 = 400;
/// The audit runs only if the node has committed a write within this many milliseconds.
const BUSY_MS: u64 = 200;
/// The size limit of the changed keys tracked for one page. If it is exceeded, the page is left for
/// a later pass.
const MAX_CHANGED_BYTES: usize = 1 << 20;

/// A follower's node and the key of a row on which it differs from the leader.
type Difference = (NodeId, ItemKey);

/// The progress of a node's replica consistency check.
#[derive(Debug)]
pub(super) struct Audit {
    /// The group being audited, and the key after which its next page starts.
    place: (Partition, Option<ItemKey>),
    due_ms: u64,
    /// The interval between pages. Tests shorten it.
    pub every_ms: u64,
    /// The mismatches from the previous read of this page, which a second read must confirm.
    suspected: BTreeSet<Difference>,
    /// The number of mismatches reported so far.
    found: u64,
}

impl Default for Audit {
    fn default() -> Self {
        Audit {
            place: (Partition(0), None),
            due_ms: 0,
            every_ms: EVERY_MS,
            suspected: BTreeSet::new(),
            found: 0,
        }
    }
}

/// The leader's state while comparing one page of rows across replicas.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The log index at which the rows are compared.
    at: Index,
    /// The keys changed after `log_index`, which are excluded from the comparison.
    changed: BTreeSet<ItemKey>,
    changed_bytes: usize,
    /// The id of the page requests, or `None` until they are sent.
    number: Option<u64>,
    pages: BTreeMap<NodeId, Page>,
}

/// Returns the key after which the replica has more items, or `None` if this page has the last
/// ones.
fn reached(page: &Page) -> Option<&ItemKey> {
    match &page.next {
        Some(Mark::Items { after }) => after.as_ref(),
        _ => None,
    }
}

impl Comparison {
    /// Records the keys that a newly committed entry changes.
    pub fn note(&mut self, entry: &Entry) {
        if self.changed_bytes > MAX_CHANGED_BYTES || broken(Variant::AuditForgetsWrites) {
            return;
        }
        let dropped = match &entry.command {
            Command::Drop(dropped) => &dropped.keys[..],
            _ => &[],
        };
        let written = entry.command.writes().iter().map(|write| &write.key);
        for key in written.chain(dropped) {
            if self.changed.insert(key.clone()) {
                self.changed_bytes += key.as_bytes().len();
            }
        }
    }

    /// Returns the rows that differ from the local page, and the key after which the next page
    /// starts. Returns `None` if the local page is missing or too many keys have changed.
    fn outcome(&self, me: NodeId) -> Option<(BTreeSet<Difference>, Option<ItemKey>)> {
        let is_complete = self.changed_bytes <= MAX_CHANGED_BYTES;
        let own = self.pages.get(&me).filter(|_| is_complete)?;
        let end = self.pages.values().filter_map(reached).min();
        let counts =
            |key: &ItemKey| end.is_none_or(|end| key <= end) && !self.changed.contains(key);
        let mut differences = BTreeSet::new();
        for (node, page) in &self.pages {
            for (one, other) in [(own, page), (page, own)] {
                let lacking = one.items.iter().filter(|(key, item)| {
                    let place = other.items.binary_search_by(|(it, _)| it.cmp(key));
                    counts(key) && !place.is_ok_and(|place| other.items[place].1 == *item)
                });
                differences.extend(lacking.map(|(key, _)| (*node, key.clone())));
            }
        }
        Some((differences, end.cloned()))
    }
}

impl Group {
    /// Requests the page after this key from every live full replica, including the local one.
    fn ask_for_pages(&mut self, shell: &mut Shell, after: Option<ItemKey>) {
        let Some(comparison) = &mut self.comparison else {
            return;
        };
        let (group, number, from) = (self.id, (shell.dice)(), Mark::Items { after });
        comparison.number = Some(number);
        let members = self.raft.members();
        for member in &members.voters {
            let is_away = shell.down.contains(&member.node);
            if member.node != shell.me.node && !is_away && !members.keeps_log_alone(*member) {
                let ask = Talk::Ask { number, from: from.clone(), applied: comparison.at };
                shell.talk(member.node, group, ask);
            }
        }
        let read = StrictRequest::Page { group, from, max_bytes: PAGE_BYTES };
        shell.store(read, Job::Audit(group, number));
    }

    /// Consumes a page that was requested for the audit. Returns any other page to the caller.
    pub fn take_audited(&mut self, from: NodeId, number: u64, page: Page) -> Option<Page> {
        let comparison = self.comparison.as_mut();
        let Some(comparison) = comparison.filter(|it| it.number == Some(number)) else {
            return Some(page);
        };
        if page.state.applied.0 >= comparison.at && page.until <= self.committed {
            comparison.pages.insert(from, page);
        }
        None
    }
}

impl Groups {
    /// Runs the next step of the replica audit if it is due.
    pub(super) fn audit(&mut self) {
        let now_ms = self.shell.now_ms();
        if now_ms < self.audit.due_ms {
            return;
        }
        let is_busy = (self.shell.written_ms).is_some_and(|at_ms| now_ms < at_ms + BUSY_MS);
        let (partition, after) = self.audit.place.clone();
        let group = self.groups.get_mut(&partition);
        let Some(group) = group.filter(|group| group.comparison.is_some()) else {
            if is_busy {
                self.begin_comparison();
            }
            return;
        };
        let is_asked = (group.comparison.as_ref()).is_some_and(|it| it.number.is_some());
        if !is_asked && is_busy && group.leads {
            self.audit.due_ms = now_ms + PATIENCE_MS;
            return group.ask_for_pages(&mut self.shell, after);
        }
        self.audit.due_ms = now_ms + self.audit.every_ms;
        if let Some(comparison) = group.comparison.take().filter(|_| is_asked) {
            self.end_comparison(&comparison);
        }
    }

    /// Starts a comparison at the commit index of the next group that this node leads, beginning at
    /// the audit cursor.
    fn begin_comparison(&mut self) {
        let present = self.audit.place.0;
        let later = self.groups.range(present..);
        let earlier = self.groups.range((Bound::Unbounded, Bound::Excluded(present)));
        let led = later.chain(earlier).find(|(_, group)| group.leads);
        let led = led.map(|(partition, _)| *partition);
        self.audit.due_ms = self.shell.now_ms() + PATIENCE_MS;
        let Some(group) = led.and_then(|partition| self.groups.get_mut(&partition)) else {
            return;
        };
        if group.id != present {
            self.audit.place = (group.id, None);
            self.audit.suspected.clear();
        }
        group.comparison = Some(Box::new(Comparison {
            at: group.committed,
            changed: BTreeSet::new(),
            changed_bytes: 0,
            number: None,
            pages: BTreeMap::new(),
        }));
    }

    /// Reports rows that differed twice in a row. After a first mismatch, compares the same page
    /// again.
    fn end_comparison(&mut self, comparison: &Comparison) {
        let partition = self.audit.place.0;
        let (differences, end) = comparison.outcome(self.shell.me.node).unwrap_or_default();
        let suspected = std::mem::take(&mut self.audit.suspected);
        if suspected.is_empty() && !differences.is_empty() {
            // A single mismatch may be transient: the member may be deleting its rows, or have
            // repaired one with a newer item.
            self.audit.suspected = differences;
            return;
        }
        let sure: Vec<&Difference> = differences.intersection(&suspected).collect();
        self.audit.found += sure.len() as u64;
        for of_node in sure.chunk_by(|one, other| one.0 == other.0) {
            let (node, key) = of_node[0];
            self.shell.fault(format!(
                "copies of strict items differ: in partition {}, node {node} does not have {} rows as \
                 this node has them, first {key:?}; see \"Copies differ\" in docs/operating.md",
                partition.0,
                of_node.len()
            ));
        }
        self.audit.place = match end {
            Some(key) => (partition, Some(key)),
            None => (Partition(partition.0.wrapping_add(1)), None),
        };
    }

    /// Handles the audit page read from the local store.
    pub(super) fn on_audited(
        &mut self,
        (partition, number): (Partition, u64),
        reply: Result<StrictReply, String>,
    ) {
        if let (Some(group), Ok(StrictReply::Page(page))) = (self.groups.get_mut(&partition), reply)
        {
            group.take_audited(self.shell.me.node, number, *page);
        }
    }

    /// Returns how many rows the audit has found to differ between this node and another replica.
    pub fn rows_differing(&self) -> u64 {
        self.audit.found
    }
}
