//! Runs a [`Room`]: gives it the time, and executes its effects on sockets, peers and the table.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use kinfold_api::access::rate_limits::{self, RateLimitScope, usage};
use kinfold_api::problem::Problem;
use kinfold_cluster::access::limits::Usage;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};

use crate::document::Document;
use crate::handshake::Grant;
use crate::lock;
use crate::outbox::{Close, CloseCause, Outbox};
use crate::room::{Check, ClientId, Effect, Room, Task, TaskResult};
use crate::rooms::Rooms;

/// The delay of a temporary failure of a check, which the room may repeat at once.
const CHECK_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A client's socket.
pub struct Client {
    pub id: ClientId,
    pub grant: Grant,
    pub outbox: Outbox,
    /// Counts towards the node's sockets until the client's edits are stored.
    pub _permit: OwnedSemaphorePermit,
}

struct State {
    room: Room,
    clients: BTreeMap<ClientId, Arc<Client>>,
    /// When the timer next polls the room.
    timer_at: Option<Instant>,
}

/// A room with its sockets.
pub struct RoomDriver {
    pub document: Document,
    pub rooms: Arc<Rooms>,
    /// Runs the tasks, because peers' messages can arrive on threads without a runtime.
    runtime: Handle,
    state: Mutex<State>,
    timer_changed: Notify,
    /// Wakes the sockets that wait for their backlog to shrink.
    has_progressed: Notify,
}

impl RoomDriver {
    pub fn new(document: Document, rooms: Arc<Rooms>) -> Self {
        let room = Room::new(document.write_limit(), Instant::now());
        RoomDriver {
            document,
            rooms,
            runtime: Handle::current(),
            state: Mutex::new(State { room, clients: BTreeMap::new(), timer_at: None }),
            timer_changed: Notify::new(),
            has_progressed: Notify::new(),
        }
    }

    /// Reads the room's state.
    pub fn inspect<T>(&self, read: impl FnOnce(&Room) -> T) -> T {
        read(&lock(&self.state).room)
    }

    /// Adds a client. The timer executes the effects, because the caller holds the lock of all rooms.
    pub fn join(&self, client: Arc<Client>) {
        let mut state = lock(&self.state);
        state.room.join(client.id, client.grant.access, Instant::now());
        state.clients.insert(client.id, client);
        self.timer_changed.notify_one();
    }

    /// Passes an input to the room, and starts the work that is due.
    pub fn update(self: &Arc<Self>, input: impl FnOnce(&mut Room, Instant)) {
        self.step(|state, now| {
            input(&mut state.room, now);
            let poll_at = state.room.poll(now);
            let is_sooner = poll_at.is_some_and(|at| state.timer_at.is_none_or(|timer| at < timer));
            if is_sooner || state.room.is_idle() {
                self.timer_changed.notify_one();
            }
        });
    }

    /// Passes an input that makes no work due.
    pub fn update_without_poll(self: &Arc<Self>, input: impl FnOnce(&mut Room, Instant)) {
        self.step(|state, now| input(&mut state.room, now));
    }

    fn step<T>(self: &Arc<Self>, input: impl FnOnce(&mut State, Instant) -> T) -> T {
        let mut state = lock(&self.state);
        let result = input(&mut state, Instant::now());
        let (metrics, runtime) = (&self.rooms.metrics, &self.runtime);
        let mut peer_messages = Vec::new();
        for effect in state.room.take_effects() {
            match effect {
                Effect::Send(id, message) => state.clients[&id].outbox.send(&message),
                Effect::Close(id, close) => state.clients[&id].outbox.close(close),
                Effect::Release(id) => drop(state.clients.remove(&id)),
                Effect::Announce(message) => peer_messages.push((None, message)),
                Effect::Relay(nodes, message) => peer_messages.push((Some(nodes), message)),
                Effect::Check(id, check) => drop(runtime.spawn(self.clone().check(id, check))),
                Effect::Run(task) => drop(runtime.spawn(self.clone().run(task))),
                Effect::Accepted(count) => {
                    metrics.updates.fetch_add(count as u64, Ordering::Relaxed);
                }
                Effect::Dropped(edits, close) => {
                    metrics.unstored_updates.fetch_add(edits as u64, Ordering::Relaxed);
                    tracing::warn!(
                        table = %self.document.table_name, edits, reason = close.reason,
                        "Yjs edits were not stored; their clients must reconnect to resend them"
                    );
                }
            }
        }
        // Sending can deliver the peers' messages to this room.
        drop(state);
        for (nodes, message) in peer_messages {
            let is_recipient = |node| nodes.as_ref().is_none_or(|nodes| nodes.contains(&node));
            self.rooms.send(&self.document.key, message, &is_recipient);
        }
        result
    }

    /// Polls the room at the times that it asks for, until it is idle.
    pub async fn run_until_idle(self: &Arc<Self>) {
        loop {
            let (timer_at, is_idle) = self.step(|state, now| {
                state.timer_at = state.room.poll(now);
                (state.timer_at, state.room.is_idle())
            });
            match timer_at {
                _ if is_idle => return,
                Some(at) => timeout_at(at, self.timer_changed.notified()).await.unwrap_or(()),
                None => self.timer_changed.notified().await,
            }
        }
    }

    /// Waits until the room takes more of a client's updates.
    pub async fn wait_for_capacity(&self, id: ClientId) {
        loop {
            let progress = self.has_progressed.notified();
            if !self.inspect(|room| room.is_backlogged(id)) {
                return;
            }
            progress.await;
        }
    }

    /// Disconnects the clients for which `check` fails.
    pub fn check_clients(&self, check: impl Fn(&Client) -> Result<(), Close>) {
        for client in lock(&self.state).clients.values() {
            if let Err(close) = check(client) {
                client.outbox.close(close);
            }
        }
    }

    async fn check(self: Arc<Self>, id: ClientId, check: Check) {
        let result = self.document.check(check).await;
        if result.as_ref().is_err_and(|close| close.cause == CloseCause::Unavailable) {
            sleep(CHECK_RETRY_DELAY).await;
        }
        self.update(|room, now| room.on_checked(id, result, now));
        self.has_progressed.notify_waiters();
    }

    async fn run(self: Arc<Self>, task: Task) {
        let result = self.execute(task).await;
        let result = result.unwrap_or_else(|problem| TaskResult::Failed(problem.into()));
        self.update(|room, now| room.on_task_result(result, now));
        self.has_progressed.notify_waiters();
    }

    async fn execute(&self, task: Task) -> Result<TaskResult, Problem> {
        Ok(match task {
            Task::Read => TaskResult::Snapshot(self.document.read().await?),
            Task::Write { updates, is_rate_limited: true, .. } if !self.admit(&updates)? => {
                TaskResult::Throttled
            }
            Task::Write { updates, incarnation, creates_document, .. } => {
                let updates = updates.into_iter().map(|(_, update)| update).collect();
                let stored_bytes = self.inspect(Room::stored_bytes);
                TaskResult::Snapshot(
                    self.document
                        .write(updates, (incarnation, creates_document), stored_bytes)
                        .await?,
                )
            }
            Task::Compare { content, state_vectors } => {
                TaskResult::Compared(self.document.compare(content, state_vectors).await?)
            }
        })
    }

    /// Charges a batch as one write to the table, and one to each access key among its authors.
    /// Returns false if that exceeds the limit of the table or of all those keys: one key must not
    /// delay the edits of others.
    fn admit(&self, updates: &[(ClientId, Bytes)]) -> Result<bool, Problem> {
        let table = RateLimitScope::for_table(&*self.document.table()?);
        let total_bytes = updates.iter().map(|(_, update)| update.len()).sum();
        let state = lock(&self.state);
        let mut charges: Vec<(&RateLimitScope, Usage)> = Vec::new();
        for (author, update) in updates {
            let key = &state.clients[author].grant.key_limits;
            match charges.iter_mut().find(|(scope, _)| *scope == key) {
                Some((_, usage)) => usage.bytes += update.len() as u64,
                None => charges.push((key, usage::for_write(update.len()))),
            }
        }
        let (node, table) = (&self.document.node, (&table, usage::for_write(total_bytes)));
        let admitted =
            charges.iter().position(|key| rate_limits::admit(node, &[table, *key]).is_ok());
        let Some(index) = admitted else { return Ok(false) };
        charges.swap_remove(index);
        charges.iter().for_each(|(key, usage)| key.charge(node, *usage));
        Ok(true)
    }
}
