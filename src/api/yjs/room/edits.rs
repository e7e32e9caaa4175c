//! Takes a client's updates from their arrival to the result of their write.
//!
//! An update is *checked* by the module, together with those that arrived during the previous check.
//! It is then relayed at once, and stored in a batch. If the table may reject it, it is *withheld*:
//! stored first and relayed afterwards, so that no client builds on it. A stored update is sent back to
//! its author, as an acknowledgement.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{ClientId, Effect, REJECTION_TTL, Room};
use crate::frames::{self, SyncKind};
use crate::outbox::{Close, CloseCause};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::token::Access;

/// The size of a client's unstored updates at which its socket is no longer read.
const MAX_BACKLOG_BYTES: usize = 4 << 20;
/// The memory of a queued update without its content.
const UPDATE_BYTES: usize = 64;
/// How long an edit waits for others. The rest of a second is left for the write.
const BATCH_DELAY: Duration = Duration::from_millis(750);
/// The number of consecutive failed writes after which their authors are disconnected.
const MAX_SILENT_FAILURES: u32 = 2;
/// How long the relayed edit of a disconnected author is retried, in case it does not reconnect. The
/// edit of an author that left without an error is retried until it is stored.
const RETRY_PERIOD: Duration = Duration::from_secs(60);

/// Updates to validate and combine into one.
#[derive(Debug)]
pub struct Check {
    pub updates: Vec<Bytes>,
    /// The stored deletions, if the updates include a sync response, which repeats them.
    pub stored_deletions: Option<Bytes>,
    /// The authors whose edits belong to a deleted document.
    pub former_editors: Arc<BTreeSet<u64>>,
}

/// One client's unchecked updates, and the totals of its unstored edits.
#[derive(Default)]
pub(super) struct Inbox {
    unchecked: Vec<Bytes>,
    /// The number of those, from the front, that the module is checking.
    checking_count: usize,
    /// The number of those up to the last sync response.
    response_count: usize,
    withheld_count: usize,
    backlog_bytes: usize,
}

fn memory_bytes(update: &Bytes) -> usize {
    UPDATE_BYTES + update.len()
}

impl Inbox {
    pub fn is_all_accepted(&self) -> bool {
        self.unchecked.is_empty() && self.withheld_count == 0
    }

    pub fn is_all_stored(&self) -> bool {
        self.backlog_bytes == 0
    }

    /// Drops the unchecked updates, and returns their number.
    pub fn discard_unchecked(&mut self) -> usize {
        let count = self.unchecked.len();
        self.remove_unchecked(count);
        count
    }

    fn remove_unchecked(&mut self, count: usize) {
        let rest = self.unchecked.split_off(count);
        self.backlog_bytes -= self.unchecked.iter().map(memory_bytes).sum::<usize>();
        (self.unchecked, self.checking_count) = (rest, 0);
        self.response_count = self.response_count.saturating_sub(count);
    }
}

/// A checked update that is not stored yet.
pub(super) struct Edit {
    pub author: ClientId,
    pub update: Bytes,
    /// The number of the author's updates that it combines.
    count: usize,
    accepted_at: Instant,
    is_withheld: bool,
    /// Whether it is written without the edits of other clients.
    is_isolated: bool,
}

/// The edits of all clients.
#[derive(Default)]
pub(super) struct Edits {
    /// The edits that wait for a write, oldest first.
    queue: Vec<Edit>,
    /// The size of the edits that are relayed but not stored.
    relayed_bytes: usize,
    failed_writes: u32,
    /// The latest update that exceeded the size limit, and until when it is rejected without a write.
    pub oversized: Option<(Bytes, Close, Instant)>,
}

impl Edits {
    /// Returns when the next batch is due, or `None` if there are no edits.
    pub fn due_at(&self) -> Option<Instant> {
        let oldest = self.queue.first()?;
        Some(oldest.accepted_at + if oldest.is_isolated { Duration::ZERO } else { BATCH_DELAY })
    }

    /// Removes the oldest edit and those that can share its write.
    pub fn take_batch(&mut self) -> Vec<Edit> {
        let group = |edit: &Edit| edit.is_isolated.then_some((edit.author, edit.is_withheld));
        let first = self.queue.first().map(group);
        let batch;
        (batch, self.queue) = self.queue.drain(..).partition(|edit| Some(group(edit)) == first);
        batch
    }

    /// Returns the queued updates that clients have seen.
    pub fn relayed(&self) -> impl Iterator<Item = &Bytes> {
        self.queue.iter().filter(|edit| !edit.is_withheld).map(|edit| &edit.update)
    }

    /// Puts a batch back at the front of the queue.
    pub fn requeue(&mut self, batch: Vec<Edit>) {
        self.queue.splice(..0, batch);
    }
}

impl Room {
    /// Returns whether the caller must wait for a result before it passes more of a client's updates.
    pub fn is_backlogged(&self, id: ClientId) -> bool {
        self.clients.get(&id).is_some_and(|client| client.inbox.backlog_bytes > MAX_BACKLOG_BYTES)
    }

    /// Receives a client's update. `is_valid` means that it needs no check.
    pub fn on_update(
        &mut self,
        id: ClientId,
        (kind, update): (SyncKind, Bytes),
        is_valid: bool,
        now: Instant,
    ) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        if client.is_closed || client.access == Access::Read {
            return;
        }
        let inbox = &mut client.inbox;
        if kind == SyncKind::Response {
            (inbox.response_count, client.upload_deadline) = (inbox.unchecked.len() + 1, None);
        } else if is_valid && client.is_admitted && inbox.unchecked.is_empty() {
            return self.accept(id, update, 1, now);
        }
        inbox.backlog_bytes += memory_bytes(&update);
        inbox.unchecked.push(update);
    }

    pub(super) fn start_checks(&mut self) {
        for (id, client) in &mut self.clients {
            let inbox = &mut client.inbox;
            if client.is_admitted && inbox.checking_count == 0 && !inbox.unchecked.is_empty() {
                inbox.checking_count = inbox.unchecked.len();
                let stored_deletions =
                    (inbox.response_count > 0).then(|| self.storage.stored_deletions.clone());
                let check = Check {
                    updates: inbox.unchecked.clone(),
                    stored_deletions,
                    former_editors: self.storage.former_editors.clone(),
                };
                self.effects.push(Effect::Check(*id, check));
            }
        }
    }

    /// Receives the combined update of a check, or `None` if it adds nothing to the document.
    pub fn on_checked(&mut self, id: ClientId, result: Result<Option<Bytes>, Close>, now: Instant) {
        let Some(client) = self.clients.get_mut(&id) else { return };
        let count = std::mem::take(&mut client.inbox.checking_count);
        match result {
            // The updates were discarded during the check.
            _ if count == 0 => {}
            Ok(update) => {
                client.inbox.remove_unchecked(count);
                if let Some(update) = update {
                    self.accept(id, update, count, now);
                }
            }
            // The check is repeated if the client has left.
            Err(close) if close.cause == CloseCause::Unavailable => self.close(id, &close),
            Err(close) => self.reject(id, 0, &close, now),
        }
    }

    fn accept(&mut self, author: ClientId, update: Bytes, count: usize, now: Instant) {
        let limit = match &self.edits.oversized {
            Some((known, close, until)) if now < *until && *known == update => Err(close.clone()),
            _ => self.write_limit.clone(),
        };
        let max_bytes = match limit {
            Ok(max_bytes) => max_bytes,
            Err(close) => return self.reject(author, count, &close, now),
        };
        let inbox = &mut self.clients.get_mut(&author).expect("the author is a client").inbox;
        let total_bytes = self.storage.stored_bytes + self.edits.relayed_bytes + update.len();
        let is_withheld = total_bytes as u64 > max_bytes
            || inbox.withheld_count > 0
            || self.edits.failed_writes >= MAX_SILENT_FAILURES;
        inbox.backlog_bytes += memory_bytes(&update);
        let edit =
            Edit { author, update, count, accepted_at: now, is_withheld, is_isolated: is_withheld };
        if is_withheld {
            inbox.withheld_count += 1;
        } else {
            self.edits.relayed_bytes += edit.update.len();
            self.relay(&edit);
        }
        self.edits.queue.push(edit);
    }

    /// Sends an edit to all other clients, on every node.
    fn relay(&mut self, edit: &Edit) {
        let message = frames::sync(SyncKind::Update, &edit.update);
        self.storage.has_shared_content = true;
        self.effects.push(Effect::Accepted(edit.count));
        self.broadcast_update(&message, Some(edit.author));
        self.forward_update(message);
    }

    /// Disconnects the author of `count` rejected updates, and drops its later ones.
    pub(super) fn reject(&mut self, author: ClientId, count: usize, close: &Close, now: Instant) {
        let client = self.clients.get_mut(&author).expect("the author is a client");
        let count = count + client.inbox.discard_unchecked();
        if count > 0 && (client.has_left || self.is_stopping) {
            self.effects.push(Effect::Dropped(count, close.clone()));
        }
        if !is_planted(PlantedBug::RoomRejectsSilently) {
            self.close_author(author, close, now);
        }
    }

    /// Removes edits that are stored or dropped from the totals.
    fn release(&mut self, edits: &[Edit]) {
        for edit in edits {
            let client = self.clients.get_mut(&edit.author).expect("an author outlives its edits");
            client.inbox.backlog_bytes -= memory_bytes(&edit.update);
            if edit.is_withheld {
                client.inbox.withheld_count -= 1;
            } else {
                self.edits.relayed_bytes -= edit.update.len();
            }
        }
    }

    /// Gives up edits. Reports those that were relayed, and returns the number of other updates.
    fn drop_edits(&mut self, edits: &[Edit], close: &Close) -> usize {
        self.release(edits);
        let [relayed, withheld] = [false, true].map(|is_withheld| {
            edits.iter().filter(|edit| edit.is_withheld == is_withheld).map(|edit| edit.count).sum()
        });
        if relayed > 0 {
            self.storage.needs_resync = true;
            self.effects.push(Effect::Dropped(relayed, close.clone()));
        }
        withheld
    }

    /// Drops all edits, because their incarnation has ended.
    pub(super) fn discard_edits(&mut self) {
        let edits = std::mem::take(&mut self.edits.queue);
        self.release(&edits);
        self.edits = Edits::default();
        for client in self.clients.values_mut().filter(|client| client.is_admitted) {
            client.inbox.discard_unchecked();
        }
    }

    pub(super) fn on_batch_stored(&mut self, batch: &[Edit]) {
        self.edits.failed_writes = 0;
        self.release(batch);
        for edit in batch {
            if edit.is_withheld {
                self.relay(edit);
            }
            if self.clients[&edit.author].is_open() {
                let acknowledgement = frames::sync(SyncKind::Update, &edit.update);
                self.effects.push(Effect::Send(edit.author, acknowledgement));
            }
        }
    }

    /// Handles a write that the table has rejected.
    pub(super) fn on_batch_rejected(&mut self, mut batch: Vec<Edit>, close: &Close, now: Instant) {
        let author = batch[0].author;
        if batch.iter().any(|edit| edit.author != author) {
            // One client's edit must not cost the others theirs.
            batch.iter_mut().for_each(|edit| edit.is_isolated = true);
            return self.edits.requeue(batch);
        }
        if let ([edit], CloseCause::TooLarge) = (&batch[..], close.cause) {
            self.edits.oversized = Some((edit.update.clone(), close.clone(), now + REJECTION_TTL));
        }
        batch.extend(self.edits.queue.extract_if(.., |edit| edit.author == author));
        let count = self.drop_edits(&batch, close);
        self.reject(author, count, close, now);
    }

    /// Handles a write that has failed for a temporary reason. Its edits are queued again, unless a
    /// deletion has discarded them.
    pub(super) fn on_write_failed(&mut self, close: &Close, now: Instant) {
        if self.edits.queue.is_empty() {
            return;
        }
        self.edits.failed_writes += 1;
        if self.edits.failed_writes >= MAX_SILENT_FAILURES {
            for author in Vec::from_iter(self.edits.queue.iter().map(|edit| edit.author)) {
                self.close_author(author, close, now);
            }
        }
        let expired = Vec::from_iter(self.edits.queue.extract_if(.., |edit| {
            let may_drop = self.clients[&edit.author].is_closed
                || is_planted(PlantedBug::RoomDropsEditsAfterOutage);
            may_drop && (edit.is_withheld || now >= edit.accepted_at + RETRY_PERIOD)
        }));
        let count = self.drop_edits(&expired, close);
        if self.is_stopping && count > 0 {
            self.effects.push(Effect::Dropped(count, close.clone()));
        }
    }
}
