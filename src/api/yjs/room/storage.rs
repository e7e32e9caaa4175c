//! Schedules a room's reads and writes, and keeps its clients in sync with the stored document.
//!
//! A room runs one *round* at a time: a read or a write yields a snapshot, which is then compared
//! with what the clients have, unless they are known to have all of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::backoff::Backoff;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::siblings::SiblingSet;
use tokio::time::Instant;

use super::edits::Edit;
use super::{Client, ClientId, Effect, Room};
use crate::copies;
use crate::frames::{self, SyncKind};
use crate::outbox::{Close, CloseCause};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::token::Access;

/// Minimum interval between a round and a read for which no client waits.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between requests to a client for edits that the stored document lacks.
pub(super) const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAYS: Backoff = Backoff::from_millis(250, 2_000);
/// Maximum number of different sync responses in a round, because each can hold the whole document.
const MAX_RESPONSES: usize = 16;

/// The content of a stored document.
#[derive(Debug)]
pub enum Content {
    Siblings(SiblingSet),
    /// The whole document as one update.
    Merged(Bytes),
}

/// The stored item at one time.
#[derive(Debug)]
pub struct Snapshot {
    /// `None` if the item is absent.
    pub content: Option<Content>,
    pub context: Context,
    pub incarnation: ItemIncarnation,
    pub expires_in: Option<Duration>,
    /// The known authors of earlier incarnations, or `None` in the result of a write, which lacks them.
    pub former_editors: Option<BTreeSet<u64>>,
}

/// An access to the document.
#[derive(Debug)]
pub enum Task {
    Read,
    /// Stores updates in one write, which fails if the item has a later incarnation.
    Write {
        updates: Vec<(ClientId, Bytes)>,
        incarnation: ItemIncarnation,
        is_rate_limited: bool,
        /// Whether the write may be the first of its incarnation.
        creates_document: bool,
    },
    /// Computes what each state vector lacks of the content.
    Compare {
        content: Option<Content>,
        state_vectors: BTreeSet<Bytes>,
    },
}

/// The result of [`Task::Compare`].
#[derive(Debug)]
pub struct Comparison {
    pub size_bytes: usize,
    /// The content's own state vector.
    pub summary: Bytes,
    /// What that state vector lacks: every difference has all deletions.
    pub deletions: Bytes,
    pub missing: BTreeMap<Bytes, Result<Bytes, Close>>,
}

/// The result of a [`Task`].
#[derive(Debug)]
pub enum TaskResult {
    Snapshot(Snapshot),
    Compared(Comparison),
    /// A rate limit has postponed the write.
    Throttled,
    Failed(Close),
}

/// The running round.
#[derive(Default)]
struct Round {
    /// The edits that are being written.
    batch: Vec<Edit>,
    /// The clients that waited for admission when the round began.
    newcomers: Vec<ClientId>,
    /// The state vectors that the round responds to.
    requests: BTreeMap<ClientId, Bytes>,
    /// The state vector of all clients and the deletions that they have, if they may lack writes of others.
    catch_up_from: Option<Bytes>,
    /// The context of the snapshot.
    context: Context,
    /// The snapshot's known authors of earlier incarnations.
    former_editors: Option<BTreeSet<u64>>,
    wants_resync: bool,
    /// The failure of the write before this read. It is handled afterwards, because a deletion may
    /// be its cause: authors that reconnect after an error would create the document again.
    write_failure: Option<Close>,
}

/// What a room knows about the stored item.
pub(super) struct Storage {
    round: Option<Box<Round>>,
    /// The incarnation of the admitted clients.
    pub incarnation: ItemIncarnation,
    /// The incarnation of the latest snapshot, which is lower after tombstone GC.
    pub stored_incarnation: ItemIncarnation,
    /// The context of the latest round. The synchronized clients have all of its snapshot.
    context: Context,
    /// The state vector of that snapshot or an earlier one.
    summary: Option<Bytes>,
    is_summary_current: bool,
    /// The authors of earlier incarnations that this one lacks. Their edits belong to a deleted document.
    pub former_editors: Arc<BTreeSet<u64>>,
    /// The deletions of the snapshot that `summary` describes.
    pub stored_deletions: Bytes,
    pub stored_bytes: usize,
    has_document: bool,
    /// Whether clients have received any content. If not, they can move to a later incarnation.
    pub has_shared_content: bool,
    /// Whether the item may have changed since the latest round began.
    needs_read: bool,
    /// Whether clients may have received an edit that no node is going to store.
    pub needs_resync: bool,
    /// When a peer last forwarded an edit, if no resync has been requested for that yet.
    pub forwarded_at: Option<Instant>,
    expires_at: Option<Instant>,
    next_read_at: Instant,
    next_resync_at: Instant,
    retry_at: Instant,
    retry_delays: Backoff,
}

impl Storage {
    pub fn new(now: Instant) -> Self {
        Storage {
            round: None,
            incarnation: ItemIncarnation::default(),
            stored_incarnation: ItemIncarnation::default(),
            former_editors: Arc::default(),
            context: Context::new(),
            summary: None,
            is_summary_current: false,
            stored_deletions: Bytes::new(),
            stored_bytes: 0,
            has_document: false,
            has_shared_content: false,
            needs_read: false,
            needs_resync: false,
            forwarded_at: None,
            expires_at: None,
            next_read_at: now,
            next_resync_at: now + RESYNC_INTERVAL,
            retry_at: now,
            retry_delays: RETRY_DELAYS,
        }
    }

    /// Returns whether a snapshot is from replicas that missed the document's creation or deletion.
    fn is_outdated(&self, snapshot: &Snapshot) -> bool {
        let is_known = new_write_count(&self.context, &snapshot.context) == 0;
        if snapshot.content.is_some() {
            return is_known
                && (!self.has_document || snapshot.incarnation < self.stored_incarnation);
        }
        // A replica that missed an extension of the TTL reports a later incarnation.
        let is_behind = is_known && new_write_count(&snapshot.context, &self.context) > 0;
        self.has_document && (is_behind || snapshot.incarnation <= self.stored_incarnation)
    }
}

/// Counts the writes that `context` has beyond `known`, up to two.
fn new_write_count(known: &Context, context: &Context) -> usize {
    let latest =
        context.iter().map(|(actor, counters)| Dot { actor, counter: counters.max_counter() });
    let Some(dot) = latest.max_by_key(|dot| !known.covers(*dot)) else { return 0 };
    if known.covers_all_except(dot, context) { usize::from(!known.covers(dot)) } else { 2 }
}

impl Room {
    /// Returns the size of the stored document.
    pub fn stored_bytes(&self) -> usize {
        self.storage.stored_bytes
    }

    /// Notes that the stored item may have changed.
    pub fn on_item_changed(&mut self) {
        self.storage.needs_read = true;
    }

    /// Starts a round if one is due, or else returns when that is. `snapshot_at` is when a client
    /// needs one.
    pub(super) fn poll_storage(
        &mut self,
        snapshot_at: Option<Instant>,
        now: Instant,
    ) -> Option<Instant> {
        let storage = &self.storage;
        if storage.round.is_some() {
            return None;
        }
        let has_clients = !self.is_stopping && self.clients.values().any(Client::is_open);
        let own_at = match self.edits.due_at() {
            Some(due_at) => Some(if has_clients { due_at } else { now }),
            None if has_clients => {
                let resync_at = storage.needs_resync.then_some(storage.next_resync_at);
                let times = [storage.needs_read.then_some(now), resync_at, storage.expires_at];
                times.into_iter().flatten().min().map(|at| at.max(storage.next_read_at))
            }
            None => None,
        };
        let due_at = own_at.into_iter().chain(snapshot_at).min()?.max(storage.retry_at);
        if now < due_at {
            return Some(due_at);
        }
        let batch = self.edits.take_batch();
        self.start_round(batch, None, now);
        None
    }

    /// Writes `batch`, or reads if it is empty.
    fn start_round(&mut self, batch: Vec<Edit>, write_failure: Option<Close>, now: Instant) {
        let task = if batch.is_empty() {
            Task::Read
        } else {
            let is_unconditional = is_planted(PlantedBug::RoomWritesToAnyIncarnation);
            Task::Write {
                updates: batch.iter().map(|edit| (edit.author, edit.update.clone())).collect(),
                incarnation: if is_unconditional {
                    ItemIncarnation(u64::MAX)
                } else {
                    self.storage.incarnation
                },
                is_rate_limited: !self.is_stopping,
                creates_document: !self.storage.has_document,
            }
        };
        self.effects.push(Effect::Run(task));
        let newcomers = self.client_ids(|client| !client.is_admitted);
        let storage = &mut self.storage;
        let wants_resync = storage.needs_resync && now >= storage.next_resync_at;
        storage.round = Some(Box::new(Round {
            batch,
            newcomers,
            wants_resync,
            write_failure,
            ..Round::default()
        }));
        storage.needs_read = false;
    }

    fn client_ids(&self, matches: impl Fn(&Client) -> bool) -> Vec<ClientId> {
        self.clients.iter().filter(|(_, client)| matches(client)).map(|(id, _)| *id).collect()
    }

    /// Continues the round with the result of its task.
    pub fn on_task_result(&mut self, result: TaskResult, now: Instant) {
        let mut round = *self.storage.round.take().expect("each task has one result");
        let write_failure = round.write_failure.take();
        self.storage.next_read_at = now + READ_INTERVAL;
        match result {
            TaskResult::Snapshot(snapshot) => self.on_snapshot(round, snapshot, now),
            TaskResult::Compared(comparison) => self.on_compared(round, comparison, now),
            TaskResult::Failed(close) if round.batch.is_empty() => self.fail_round(&close, now),
            TaskResult::Failed(close) if close.cause != CloseCause::Unavailable => {
                self.storage.needs_read = true;
                self.on_batch_rejected(round.batch, &close, now);
            }
            TaskResult::Failed(close) => self.read_before_retry(round.batch, Some(close), now),
            TaskResult::Throttled => self.read_before_retry(round.batch, None, now),
        }
        if let Some(close) = write_failure {
            self.on_write_failed(&close, now);
        }
    }

    /// Reads after an unsuccessful write, which serves waiting clients and detects a deletion.
    fn read_before_retry(&mut self, batch: Vec<Edit>, failure: Option<Close>, now: Instant) {
        self.edits.requeue(batch);
        self.storage.retry_at = now + self.storage.retry_delays.next_delay();
        self.start_round(Vec::new(), failure, now);
    }

    /// Disconnects the clients that wait for the document, so that they can try another node.
    fn fail_round(&mut self, close: &Close, now: Instant) {
        self.storage.needs_read = true;
        self.storage.retry_at = now + self.storage.retry_delays.next_delay();
        for id in self.client_ids(|client| !client.is_admitted || client.sync_request.is_some()) {
            if close.cause == CloseCause::Unavailable {
                self.close(id, close);
            } else {
                self.reject(id, 0, close, now);
            }
        }
    }

    fn on_snapshot(&mut self, mut round: Round, snapshot: Snapshot, now: Instant) {
        let batch = std::mem::take(&mut round.batch);
        if !batch.is_empty() {
            self.on_batch_stored(&batch);
        } else if self.storage.is_outdated(&snapshot) {
            let reason = "the replicas that responded lack the document or its deletion";
            return self.fail_round(&Close::new(CloseCause::Unavailable, reason), now);
        }
        if !batch.is_empty() || self.edits.due_at().is_none() {
            self.storage.retry_delays = RETRY_DELAYS;
        }
        self.follow_incarnation(&snapshot);

        let storage = &mut self.storage;
        storage.expires_at = snapshot.expires_in.map(|ttl| now + ttl);
        if let Some(Content::Merged(view)) = &snapshot.content {
            storage.stored_bytes = view.len();
        }
        let write_count = new_write_count(&storage.context, &snapshot.context);
        if write_count > 0 {
            (storage.is_summary_current, self.edits.oversized) = (false, None);
        }
        let own_write_count = if is_planted(PlantedBug::RoomWriteHidesOthers) { 2 } else { 1 };
        if write_count > if batch.is_empty() { 0 } else { own_write_count } {
            let with_deletions = |summary| [summary, &storage.stored_deletions[..]].concat().into();
            round.catch_up_from = storage.summary.as_deref().map(with_deletions);
        }
        (round.context, round.former_editors) = (snapshot.context, snapshot.former_editors);
        let needs_summary =
            !storage.is_summary_current && (round.wants_resync || !round.newcomers.is_empty());

        let mut state_vectors = BTreeSet::from_iter(round.catch_up_from.clone());
        for (id, client) in &self.clients {
            if let Some(request) = client.sync_request.as_ref().filter(|request| request.is_due)
                && (client.is_admitted || round.newcomers.binary_search(id).is_ok())
                && state_vectors.len() < MAX_RESPONSES
            {
                state_vectors.insert(request.state_vector.clone());
                round.requests.insert(*id, request.state_vector.clone());
            }
        }
        if state_vectors.is_empty() && !needs_summary {
            return self.finish_round(round, now);
        }
        self.effects.push(Effect::Run(Task::Compare { content: snapshot.content, state_vectors }));
        self.storage.round = Some(Box::new(round));
    }

    /// Disconnects the admitted clients if their document was deleted or has expired.
    fn follow_incarnation(&mut self, snapshot: &Snapshot) {
        let (storage, has_document) = (&mut self.storage, snapshot.content.is_some());
        let is_later = snapshot.incarnation > storage.incarnation
            && !is_planted(PlantedBug::RoomMissesRecreation);
        let has_ended =
            (is_later && storage.has_shared_content) || (storage.has_document && !has_document);
        storage.incarnation = storage.incarnation.max(snapshot.incarnation);
        (storage.stored_incarnation, storage.has_document) = (snapshot.incarnation, has_document);
        storage.has_shared_content = has_document || (storage.has_shared_content && !has_ended);
        if has_ended {
            (storage.summary, storage.is_summary_current) = (None, false);
            self.discard_edits();
            let close = Close::new(CloseCause::Deleted, "the document was deleted or has expired");
            let closes_all = is_planted(PlantedBug::RoomClosesLaterVisitors);
            for id in self.client_ids(|client| client.is_admitted || closes_all) {
                self.close(id, &close);
            }
        }
    }

    fn on_compared(&mut self, mut round: Round, comparison: Comparison, now: Instant) {
        let Comparison { size_bytes, summary, deletions, missing } = comparison;
        match round.catch_up_from.as_ref().map(|summary| &missing[summary]) {
            Some(Ok(update)) => {
                self.broadcast_update(&frames::sync(SyncKind::Update, update), None)
            }
            Some(Err(close)) => return self.fail_round(close, now),
            None => {}
        }
        let storage = &mut self.storage;
        (storage.summary, storage.is_summary_current) = (Some(summary), true);
        (storage.stored_bytes, storage.stored_deletions) = (size_bytes, deletions);
        let requests = std::mem::take(&mut round.requests);
        if is_planted(PlantedBug::RoomRespondsBeforeRequest) {
            self.respond(&requests, &missing);
        }
        // The room's request comes first: a client has then sent its edits when it reports `sync`.
        self.finish_round(round, now);
        self.respond(&requests, &missing);
    }

    /// Admits the newcomers, and asks them for the edits that the stored document lacks.
    fn finish_round(&mut self, round: Round, now: Instant) {
        let storage = &mut self.storage;
        // Other replicas have writes that this snapshot lacks.
        storage.needs_read |= new_write_count(&round.context, &storage.context) > 0;
        storage.context = round.context;
        if let Some(summary) = storage.summary.as_ref().filter(|_| storage.is_summary_current) {
            // A restore or an HTTP client may have brought their edits back.
            let mut former =
                round.former_editors.unwrap_or_else(|| (*storage.former_editors).clone());
            if !former.is_empty() {
                copies::editors_in(summary).for_each(|editor| _ = former.remove(&editor));
            }
            storage.former_editors = Arc::new(former);
        }
        let mut wants_resync = round.wants_resync && !is_planted(PlantedBug::RoomSkipsResync);
        if round.wants_resync {
            (storage.needs_resync, storage.next_resync_at) = (false, now + RESYNC_INTERVAL);
        }
        for (id, client) in &mut self.clients {
            let is_new = round.newcomers.binary_search(id).is_ok();
            client.is_admitted |= is_new;
            let is_writer =
                client.is_admitted && client.is_open() && client.access == Access::Write;
            // The oldest writer has received everything that was relayed to the others.
            if is_writer && (std::mem::take(&mut wants_resync) || is_new) {
                let summary = storage.summary.as_ref().expect("the round has compared a snapshot");
                self.effects.push(Effect::Send(*id, frames::sync(SyncKind::Request, summary)));
            }
        }
    }

    /// Responds to sync requests, with the stored document and the edits that it lacks.
    fn respond(
        &mut self,
        requests: &BTreeMap<ClientId, Bytes>,
        missing: &BTreeMap<Bytes, Result<Bytes, Close>>,
    ) {
        if requests.is_empty() {
            return;
        }
        let unstored = self.edits.relayed().map(|update| frames::sync(SyncKind::Update, update));
        let unstored = Vec::from_iter(unstored);
        let mut responses = BTreeMap::new();
        for (id, state_vector) in requests {
            let Some(client) = self.clients.get_mut(id).filter(|client| client.is_open()) else {
                continue;
            };
            client.sync_request.take_if(|request| request.state_vector == *state_vector);
            if copies::has_edits_of(state_vector, &self.storage.former_editors) {
                self.close(*id, &Close::for_deleted_copy());
                continue;
            }
            match &missing[state_vector] {
                Ok(update) => {
                    let encode = || frames::sync(SyncKind::Response, update);
                    let response = &*responses.entry(state_vector).or_insert_with(encode);
                    let messages = std::iter::once(response).chain(&unstored);
                    self.effects.extend(messages.map(|message| Effect::Send(*id, message.clone())));
                }
                Err(close) => self.close(*id, close),
            }
        }
    }
}
