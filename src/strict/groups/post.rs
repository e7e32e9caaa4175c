//! Delivers a group's [outbox](crate::derived::outbox) records to the index partitions. Runs on the
//! leader only.
//!
//! Guarantees: a group with an empty outbox has no delivery timer. A new leader scans the outbox
//! once, in case its predecessor left records.

use super::super::derived::outbox::{Letter, Pass, mark_key};
use super::super::derived::{Chore, index};
use super::super::id::{ItemKey, Partition};
use super::super::request::{Ask, Attempt, Listed, Listing, Part, Request, Response};
use super::super::storage::{StrictReply, StrictRequest};
use super::claims::Errand;
use super::group::Group;
use super::shell::{Job, Shell};

/// The minimum interval between the starts of two delivery passes, in milliseconds. Records written
/// meanwhile share one read and one delete entry. A global index should lag by less than a second.
const EVERY_MS: u64 = 500;
/// The delay after a pass that left records undelivered, in milliseconds.
const AGAIN_MS: u64 = 1_000;
/// The timeout of a delivery, in milliseconds. Long enough for the destination to elect a new
/// leader.
const PATIENCE_MS: u64 = 4_000;
/// The record count and approximate size of an outbox page: a few milliseconds of disk time.
const PAGE: u32 = 500;
const PAGE_BYTES: u32 = 256 << 10;

/// A leader's schedule and progress for delivering its outbox.
#[derive(Debug, Default)]
pub(super) struct Post {
    /// When the next pass is due, or `None` if no records have been added since the last pass
    /// began.
    due_ms: Option<u64>,
    /// No pass begins before this time.
    earliest_ms: u64,
    pass: Option<Pass>,
    /// The key after which the current pass continues, or `None` on its first and after its last
    /// page.
    more: Option<ItemKey>,
}

impl Post {
    /// Schedules a delivery pass, because the outbox may contain records.
    pub fn on_letters(&mut self, now_ms: u64) {
        self.due_ms.get_or_insert(now_ms);
    }

    /// Returns when the next pass starts, or `None` if one is running or none is needed.
    pub fn due_ms(&self) -> Option<u64> {
        let due_ms = self.due_ms.filter(|_| self.pass.is_none());
        due_ms.map(|due_ms| due_ms.max(self.earliest_ms))
    }

    fn end_pass(&mut self, now_ms: u64, has_failed: bool) {
        self.pass = None;
        if has_failed {
            (self.due_ms, self.earliest_ms) = (Some(now_ms), now_ms + AGAIN_MS);
        }
    }

    fn listing(&self) -> Listing {
        let after = self.more.iter();
        Listing {
            range: after.fold(Letter::all(), |range, key| range.beyond(key, false)),
            reverse: false,
            limit: PAGE,
            max_bytes: PAGE_BYTES,
            part: Part::Values,
            background: false,
        }
    }
}

impl Group {
    /// Starts an outbox delivery pass if one is due.
    pub(super) fn attend_post(&mut self, shell: &mut Shell) {
        let now_ms = shell.now_ms();
        if self.post.due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        self.post =
            Post { earliest_ms: now_ms + EVERY_MS, pass: Some(Pass::default()), ..Post::default() };
        self.read_letters(shell);
    }

    fn read_letters(&mut self, shell: &mut Shell) {
        let (group, reign, listing) = (self.id, self.reign, self.post.listing());
        let read = StrictRequest::List { group, listing };
        let number = shell.store(read, Job::Letters { group, reign });
        self.overlay.begin_read(number);
    }

    /// Sends a page of outbox records that the store has read, or ends the pass if the read failed.
    pub(super) fn on_letters(
        &mut self,
        shell: &mut Shell,
        (job, reign): (u64, u64),
        reply: Result<StrictReply, String>,
    ) {
        match reply {
            _ if reign != self.reign => {}
            Ok(StrictReply::Listed(found)) if shell.partitions > 0 => {
                let page = self.as_committed(&self.post.listing(), found);
                self.send_letters(shell, page);
            }
            other => {
                if let Ok(StrictReply::Unreadable(_)) = other {
                    self.on_damage(shell, None);
                }
                self.post.end_pass(shell.now_ms(), true);
            }
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    fn send_letters(&mut self, shell: &mut Shell, page: Listed) {
        let Some(pass) = &mut self.post.pass else {
            return;
        };
        self.post.more = page.reached;
        let partitions = shell.partitions;
        let letters = page.items.iter();
        let letters = letters.filter_map(|(_, row)| Letter::read(&row.value));
        let letters = letters.map(|letter| (index::home(&letter.entry, partitions), letter));
        for (to, letters) in pass.send(letters) {
            let (from, reign) = (self.id, self.reign);
            let request = Request {
                partition: to,
                key: mark_key(from),
                ask: Ask::Chore(Box::new(Chore::Deliver { from, letters })),
                attempt: Attempt::UNNAMED,
            };
            let errand = Job::Errand(from, Errand::Deliver { reign, to });
            shell.send(errand, request, PATIENCE_MS);
        }
        self.end_page(shell);
    }

    /// Handles a destination's response to an outbox delivery, or its timeout.
    pub(super) fn on_delivered(&mut self, shell: &mut Shell, to: Partition, response: &Response) {
        if let Some(pass) = &mut self.post.pass {
            pass.on_answer(to, matches!(response, Response::Written { .. }));
            self.end_page(shell);
        }
    }

    /// Deletes the acknowledged records and continues with the next page, once all destinations
    /// have responded.
    fn end_page(&mut self, shell: &mut Shell) {
        let Some(arrived) = self.post.pass.as_mut().and_then(Pass::end_page) else {
            return;
        };
        let keys: Vec<ItemKey> = arrived.into_iter().map(Letter::key).collect();
        let is_removed = self.remove(shell, &keys);
        if is_removed && self.post.more.is_some() {
            return self.read_letters(shell);
        }
        let has_failed = self.post.pass.as_ref().is_some_and(Pass::has_failed);
        self.post.end_pass(shell.now_ms(), has_failed || !is_removed);
    }
}
