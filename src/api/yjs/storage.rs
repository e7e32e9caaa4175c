//! Stores a room's edits in batches, and keeps its clients in sync with the stored document.
//!
//! Guarantees: an accepted edit is stored, or its client is disconnected. A connected client receives
//! every stored edit. An edit that a crashed node relayed but never stored is fetched from a client.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::problem::{ErrorCode, Problem};
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_protocol::effect::SyncCall;
use tokio::time::Instant;

use crate::document::{EMPTY_UPDATE, Snapshot};
use crate::frames::{self, SyncKind};
use crate::outbox::{Close, CloseCause};
use crate::room::{Edit, Room};
use crate::token::Access;

/// How long an edit waits for others. The rest of a second is left for the write.
const BATCH_DELAY: Duration = Duration::from_millis(750);
/// Interval between checks for edits that did not come through this node's sockets.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between requests to a client for edits that the stored document lacks.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long a failing write is retried, for the sake of clients that will not reconnect.
const RETRY_PERIOD: Duration = Duration::from_secs(60);

/// The storage loop of one room.
pub struct Storage<'a> {
    room: &'a Room,
    /// The causal context of the latest snapshot. The synchronized clients have all of that snapshot.
    context: Context,
    /// The state vector of that snapshot or an earlier one. `None` until the first snapshot.
    summary: Option<Bytes>,
    has_document: bool,
    last_step_at: Instant,
    next_resync_at: Instant,
    /// Whether the latest write failed for a temporary reason.
    is_failing: bool,
}

/// Counts the writes that `context` has beyond `known`, up to two.
fn new_write_count(known: &Context, context: &Context) -> usize {
    let latest =
        context.iter().map(|(actor, counters)| Dot { actor, counter: counters.max_counter() });
    let Some(dot) = latest.max_by_key(|dot| !known.covers(*dot)) else { return 0 };
    if known.covers_all_except(dot, context) { usize::from(!known.covers(dot)) } else { 2 }
}

impl<'a> Storage<'a> {
    pub fn new(room: &'a Room) -> Self {
        let now = Instant::now();
        Storage {
            room,
            context: Context::new(),
            summary: None,
            has_document: false,
            last_step_at: now,
            next_resync_at: now + RESYNC_INTERVAL,
            is_failing: false,
        }
    }

    /// Works until the room has neither clients nor edits.
    pub async fn run_until_idle(&mut self) {
        while !self.room.is_idle() {
            let due_at = self.next_step_at();
            if due_at > Instant::now() {
                let _is_woken =
                    tokio::time::timeout_at(due_at, self.room.has_work.notified()).await;
                continue;
            }
            // The box keeps idle rooms small.
            Box::pin(self.step()).await;
            self.last_step_at = Instant::now();
        }
    }

    fn next_step_at(&self) -> Instant {
        let state = self.room.state();
        match state.edits.first() {
            _ if self.is_failing => self.last_step_at + RETRY_DELAY,
            _ if state.clients.is_empty() || !state.sync_requests.is_empty() => self.last_step_at,
            Some(oldest) => oldest.accepted_at + BATCH_DELAY,
            None => self.last_step_at + POLL_INTERVAL,
        }
    }

    async fn step(&mut self) {
        // A waiting client has received every edit since it joined. The earlier ones are stored by
        // the end of this step, so the snapshot completes its copy.
        let (edits, requests, wants_resync) = {
            let mut state = self.room.state();
            let wants_resync = state.needs_resync && Instant::now() >= self.next_resync_at;
            (
                std::mem::take(&mut state.edits),
                std::mem::take(&mut state.sync_requests),
                wants_resync,
            )
        };
        let written = if edits.is_empty() { None } else { self.store(edits).await };
        if let Err(problem) = self.synchronize(written, &requests, wants_resync).await {
            let state = self.room.state();
            let clients = requests.keys().filter_map(|id| state.clients.get(id));
            clients.for_each(|client| client.outbox.close((&problem).into()));
        }
    }

    /// Stores edits. Returns the resulting document if one write stored them all.
    async fn store(&mut self, edits: Vec<Edit>) -> Option<Snapshot> {
        let was_failing = std::mem::take(&mut self.is_failing);
        let problem = match self.write(&edits).await {
            Ok(snapshot) => return Some(snapshot),
            Err(problem) => problem,
        };
        let is_one_client = edits.iter().all(|edit| edit.client.id == edits[0].client.id);
        if is_one_client || Close::from(&problem).cause == CloseCause::Unavailable {
            self.on_failed_write(edits, &problem, was_failing);
            return None;
        }
        // One client's edit must not cost the others theirs.
        let mut by_client = BTreeMap::<u64, Vec<Edit>>::new();
        edits.into_iter().for_each(|edit| by_client.entry(edit.client.id).or_default().push(edit));
        for edits in by_client.into_values() {
            if let Err(problem) = self.write(&edits).await {
                self.on_failed_write(edits, &problem, was_failing);
            }
        }
        None
    }

    async fn write(&self, edits: &[Edit]) -> Result<Snapshot, Problem> {
        let updates = edits.iter().map(|edit| edit.update.clone()).collect();
        let snapshot = self.room.document.write(updates).await?;
        let mut state = self.room.state();
        state.unstored_bytes -= edits.iter().map(|edit| edit.update.len()).sum::<usize>();
        state.stored_bytes = snapshot.view.as_ref().map_or(0, Bytes::len);
        Ok(snapshot)
    }

    /// Queues the edits again or gives them up. Disconnects their clients unless a retry comes first.
    fn on_failed_write(&mut self, mut edits: Vec<Edit>, problem: &Problem, was_failing: bool) {
        let close = Close::from(problem);
        let is_temporary = close.cause == CloseCause::Unavailable;
        let will_retry = is_temporary && edits[0].accepted_at.elapsed() < RETRY_PERIOD;
        if was_failing || !will_retry {
            edits.iter().for_each(|edit| edit.client.outbox.close(close.clone()));
        }
        let mut state = self.room.state();
        if will_retry {
            self.is_failing = true;
            edits.append(&mut state.edits);
            state.edits = edits;
            return;
        }
        state.unstored_bytes -= edits.iter().map(|edit| edit.update.len()).sum::<usize>();
        state.needs_resync = true;
        self.room.metrics.unstored_updates.fetch_add(edits.len() as u64, Ordering::Relaxed);
        tracing::warn!(
            table = %self.room.document.table_name, edits = edits.len(), reason = problem.detail(),
            "Yjs edits were not stored; their clients must reconnect to resend them"
        );
    }

    /// Sends the clients what they lack of the stored document. `written` is the result of this
    /// step's write.
    async fn synchronize(
        &mut self,
        written: Option<Snapshot>,
        requests: &BTreeMap<u64, Bytes>,
        wants_resync: bool,
    ) -> Result<(), Problem> {
        let (document, own_writes) = (&self.room.document, usize::from(written.is_some()));
        let needs_view = wants_resync || !requests.is_empty();
        let snapshot = match written {
            Some(snapshot) => snapshot,
            None if needs_view
                || new_write_count(&self.context, &document.read_context().await?) > 0 =>
            {
                document.read().await?
            }
            None => return Ok(()),
        };
        let has_other_writes = new_write_count(&self.context, &snapshot.context) > own_writes;
        let has_document = snapshot.view.is_some();
        // A document can be created and deleted between two snapshots.
        let had_document = self.has_document || (has_other_writes && self.summary.is_some());
        if had_document && !has_document {
            if new_write_count(&snapshot.context, &self.context) > 0 && !has_other_writes {
                return Err(Problem::new(
                    ErrorCode::NotReady,
                    "the replicas that responded lack the document",
                ));
            }
            self.on_deleted(snapshot.context);
            return Ok(());
        }
        let view = snapshot.view.unwrap_or(EMPTY_UPDATE);
        self.room.state().stored_bytes = view.len();
        if let Some(summary) = self.summary.clone().filter(|_| has_other_writes) {
            let missing = document.call(SyncCall::Diff { view: view.clone(), summary }).await?;
            let mut state = self.room.state();
            state.broadcast(&frames::sync(SyncKind::Update, &missing), None);
            // The other write may have been a deletion, after which only clients have the rest.
            state.needs_resync = true;
        }
        if has_other_writes || needs_view || self.summary.is_none() {
            self.summary = Some(document.call(SyncCall::Summarize { view: view.clone() }).await?);
        }
        (self.context, self.has_document) = (snapshot.context, has_document);
        match self.summary.clone().filter(|_| needs_view) {
            Some(summary) => self.exchange(view, summary, requests, wants_resync).await,
            None => Ok(()),
        }
    }

    fn on_deleted(&mut self, context: Context) {
        self.room.close_all(&Close::new(CloseCause::Deleted, "the document was deleted"));
        let mut state = self.room.state();
        state.edits.clear();
        (state.unstored_bytes, state.stored_bytes, state.known_update) = (0, 0, EMPTY_UPDATE);
        (self.context, self.summary, self.has_document) = (context, None, false);
    }

    /// Responds to sync requests, and asks those clients for their edits that `view` lacks.
    async fn exchange(
        &mut self,
        view: Bytes,
        summary: Bytes,
        requests: &BTreeMap<u64, Bytes>,
        wants_resync: bool,
    ) -> Result<(), Problem> {
        let diff =
            |summary| self.room.document.call(SyncCall::Diff { view: view.clone(), summary });
        let own_request = frames::sync(SyncKind::Request, &summary);
        let known_update = diff(summary).await?;
        self.room.state().known_update = known_update;
        for (id, state_vector) in requests {
            let missing = diff(state_vector.clone()).await;
            let state = self.room.state();
            let Some(client) = state.clients.get(id) else { continue };
            match missing {
                Ok(missing) => client.outbox.send(&frames::sync(SyncKind::Response, &missing)),
                Err(problem) => client.outbox.close(Close::for_message(&problem)),
            }
            for edit in state.edits.iter().filter(|_| self.is_failing) {
                client.outbox.send(&frames::sync(SyncKind::Update, &edit.update));
            }
            if client.grant.access == Access::Write {
                client.outbox.send(&own_request);
            }
        }
        if wants_resync {
            let mut state = self.room.state();
            state.needs_resync = false;
            self.next_resync_at = Instant::now() + RESYNC_INTERVAL;
            // The oldest client has received everything that was relayed to the others.
            let mut writers =
                state.clients.values().filter(|client| client.grant.access == Access::Write);
            writers.next().inspect(|client| client.outbox.send(&own_request));
        }
        Ok(())
    }
}
