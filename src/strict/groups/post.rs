//! Has a leader deliver the letters in its group's [outbox](super::super::derived::outbox).
//!
//! Promises: a group without letters has no timer for them; a new leader looks once, since the last one
//! may have left some.

use super::super::derived::outbox::{Letter, Pass, mark_key};
use super::super::derived::{Chore, index};
use super::super::id::{ItemKey, Partition};
use super::super::request::{Ask, Attempt, Listed, Listing, Part, Request, Response};
use super::super::storage::{StrictReply, StrictRequest};
use super::claims::Errand;
use super::group::Group;
use super::shell::{Job, Shell};

/// The least time between the beginnings of two passes, in milliseconds: letters that come meanwhile
/// share a read and the entry that removes them. An index is to be less than a second behind.
const EVERY_MS: u64 = 500;
/// The pause after a pass that left letters behind, in milliseconds.
const AGAIN_MS: u64 = 1_000;
/// How long a group may take to answer, in milliseconds: as long as it takes to get another leader.
const PATIENCE_MS: u64 = 4_000;
/// How many letters a page has, and about how many bytes: some milliseconds of a disk.
const PAGE: u32 = 500;
const PAGE_BYTES: u32 = 256 << 10;

/// What a leader does about its outbox.
#[derive(Debug, Default)]
pub(super) struct Post {
    /// When the next pass begins; none if there are no letters that the present one will not see.
    due_ms: Option<u64>,
    /// No pass begins before this time.
    earliest_ms: u64,
    pass: Option<Pass>,
    /// The key after which the present pass has further letters.
    more: Option<ItemKey>,
}

impl Post {
    /// The outbox has letters, or may have.
    pub fn on_letters(&mut self, now_ms: u64) {
        self.due_ms.get_or_insert(now_ms);
    }

    /// When the group has to be called for them.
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
    /// Begins a pass, if it is time.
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

    /// The store has read a page of the outbox.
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

    /// A group has answered its letters, or its time is over.
    pub(super) fn on_delivered(&mut self, shell: &mut Shell, to: Partition, response: &Response) {
        if let Some(pass) = &mut self.post.pass {
            pass.on_answer(to, matches!(response, Response::Written { .. }));
            self.end_page(shell);
        }
    }

    /// Removes the letters that have arrived, and goes on, once all groups have answered.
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
