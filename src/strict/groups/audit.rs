//! Compares the rows of a group's members, which must be equal at one entry of the log.
//!
//! Checksums find rows that rot. They find no row that is missing, left over or soundly wrong, as a disk
//! that loses a write or a bug would leave it. So each node takes the groups that it leads in turn, and
//! compares them with the other members, a page at a time.
//!
//! Writes go on meanwhile. The leader picks an entry and notes which items later entries change. Then all
//! members read the page. Their rows of all other items are still as they were at that entry.
//!
//! Promises: a node whose groups are not written to asks nothing; a difference is reported only when the
//! next reading shows it again; nothing is changed, since nothing says which copy is right.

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

/// The time from one page to the next, in milliseconds. Each member reads the page and sends it, which
/// should be little beside what clients ask in that time.
const EVERY_MS: u64 = 10_000;
/// How long members get to apply the entry that was picked, and then to answer, in milliseconds: a beat
/// of the leader and a commit of their stores, with room to spare.
const PATIENCE_MS: u64 = 400;
/// A node counts as written to for this long after a write, in milliseconds.
const BUSY_MS: u64 = 200;
/// How many bytes of changed keys a leader notes for one page. With more it leaves the page for later.
const MAX_CHANGED_BYTES: usize = 1 << 20;

/// A row that another member does not have as the leader has it.
type Difference = (NodeId, ItemKey);

/// How far a node has come.
#[derive(Debug)]
pub(super) struct Audit {
    /// The group that is compared, and the key after which its next page begins.
    place: (Partition, Option<ItemKey>),
    due_ms: u64,
    /// Tests compare more often.
    pub every_ms: u64,
    /// What the last reading of this page showed.
    suspected: BTreeSet<Difference>,
    /// How many differences were reported.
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

/// One page that a leader compares.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The entry at which rows are compared.
    at: Index,
    /// The items that later entries changed.
    changed: BTreeSet<ItemKey>,
    changed_bytes: usize,
    /// The number under which the members were asked; none before that.
    number: Option<u64>,
    pages: BTreeMap<NodeId, Page>,
}

/// The key after which a member has more items than this page.
fn reached(page: &Page) -> Option<&ItemKey> {
    match &page.next {
        Some(Mark::Items { after }) => after.as_ref(),
        _ => None,
    }
}

impl Comparison {
    /// Takes a committed entry.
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

    /// What differs from this node's page, and the key after which the next page begins. None if this
    /// node's own page is of no use.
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
    /// Has all members with items read the page after this key, this one included.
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

    /// Takes a member's page if it was read for the audit, and gives back any other.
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
    /// Takes the next step of the audit, if it is time.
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

    /// Picks the entry at which the next page is compared, in the first group from the present one on
    /// that this node leads.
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

    /// Reports what differs for the second time, and goes on unless something differs for the first.
    fn end_comparison(&mut self, comparison: &Comparison) {
        let partition = self.audit.place.0;
        let (differences, end) = comparison.outcome(self.shell.me.node).unwrap_or_default();
        let suspected = std::mem::take(&mut self.audit.suspected);
        if suspected.is_empty() && !differences.is_empty() {
            // A member may have begun to let go of its rows, or mended one with a newer item.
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

    /// This node's store has read its page.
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

    /// How often the audit has found a row that another member does not have as this node has it.
    pub fn rows_differing(&self) -> u64 {
        self.audit.found
    }
}
