//! Steps the state machine and executes its effects, in [the order](kinfold_protocol::effect#order)
//! that it relies on.
//!
//! Any thread can step the state machine. It takes the queued inputs and executes the ordered
//! effects while it holds the lock, so no other thread can overtake it. On the request path, those
//! effects only append to a queue. The others, such as inline reads, run in parallel afterwards.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use kinfold_causality::time::Now;
use kinfold_protocol::effect::{
    Effect, Input, JobId, ModuleCost, StoreError, StoreRequest, StoreResult,
};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::Message;

use crate::live_clients::ItemEvent;
use crate::machine_lock::MachineGuard;
use crate::{Node, cluster_events, host, lock, send_response};

/// Maximum capacity, in elements, of a per-thread effect or input buffer that is kept for reuse.
/// Larger buffers are freed.
const MAX_REUSED_BUFFER_CAPACITY: usize = 256;

/// Per-thread buffers for the state machine's effects and follow-up inputs, empty between calls.
/// Reusing the buffers avoids allocating several kilobytes per input.
#[derive(Default)]
struct StepBuffers {
    effects: Vec<Effect>,
    inline_replies: Vec<Input>,
}

thread_local! {
    static STEP_BUFFERS: Cell<StepBuffers> = Cell::default();
}

impl Node {
    /// Steps the state machine with one input and executes its effects, including those triggered
    /// by inline store reads.
    pub fn step(&self, input: Input) {
        self.step_all([input]);
    }

    /// Steps the state machine with several inputs in order, then executes their effects.
    pub fn step_all(&self, inputs: impl IntoIterator<Item = Input>) {
        self.step_locked(self.machine.lock(), inputs);
    }

    /// Steps the state machine with the inputs queued in the inbox, followed by `inputs`, which is
    /// drained.
    pub fn step_with_inbox(&self, inputs: &mut Vec<Input>) {
        // Lock first, or another thread could take later store results and deliver them earlier.
        let machine = self.machine.lock();
        self.inbox.drain_to_front(inputs);
        if !inputs.is_empty() {
            self.step_locked(machine, inputs.drain(..));
        }
    }

    /// Calls a method of the state machine that returns effects, and executes them.
    pub(super) fn update_machine<T>(
        &self,
        update: impl FnOnce(&mut Machine, Now) -> (T, Vec<Effect>),
    ) -> T {
        let mut machine = self.machine.lock();
        let now = self.services.clock.now();
        let (result, effects) = update(&mut machine, now);
        self.run_until_idle(machine, &mut StepBuffers { effects, inline_replies: Vec::new() });
        result
    }

    fn step_locked(&self, mut machine: MachineGuard<'_>, inputs: impl IntoIterator<Item = Input>) {
        // Take the buffers out of the thread-local, so that a reentrant call gets its own empty
        // buffers.
        let mut buffers = STEP_BUFFERS.take();
        // Read the clock under the lock, so that the state machine never sees time go backwards.
        let now = self.services.clock.now();
        machine.step_all(now, inputs, &mut buffers.effects);
        self.run_until_idle(machine, &mut buffers);
        if buffers.effects.capacity() <= MAX_REUSED_BUFFER_CAPACITY
            && buffers.inline_replies.capacity() <= MAX_REUSED_BUFFER_CAPACITY
        {
            STEP_BUFFERS.set(buffers);
        }
    }

    /// Executes the effects that were emitted under the lock `machine`, and any further effects
    /// triggered by inline store reads.
    fn run_until_idle<'n>(&'n self, mut machine: MachineGuard<'n>, buffers: &mut StepBuffers) {
        let StepBuffers { effects, inline_replies } = buffers;
        loop {
            for effect in effects.extract_if(.., |effect| effect.is_ordered()) {
                self.execute_ordered(&machine, effect);
            }
            drop(machine);
            for effect in effects.drain(..) {
                self.execute_unordered(effect, inline_replies);
            }
            if inline_replies.is_empty() {
                return;
            }

            // Reuse the state machine's last timestamp for the replies of synchronous store reads,
            // to avoid reading the clock again.
            machine = self.machine.lock();
            let now = machine.now();
            machine.step_all(now, inline_replies.drain(..), effects);
        }
    }

    /// Queues an input for batch processing by the inbox task. This avoids blocking the calling
    /// store thread on the state machine's lock, and avoids a thread wake-up for each resulting
    /// message.
    pub(super) fn enqueue_input(&self, input: Input) {
        self.inbox.push(input);
    }

    /// Executes an effect under the state machine's lock, which it must not acquire again.
    fn execute_ordered(&self, machine: &Machine, effect: Effect) {
        match effect {
            Effect::Send { to, address, message } => {
                self.transport().send(to, &address, message);
            }
            Effect::SendToSeed { address, message } => {
                self.transport().send_to_address(&address, message);
            }
            Effect::Store { job, request } => {
                self.feed_subscribers.on_store_request(&request);
                self.submit_to_store(job, request);
            }
            Effect::CatalogChanged => self.refresh_catalog(machine),
            Effect::MembersChanged => self.log_members(machine),
            Effect::RenewIncarnation { incarnation } => {
                tracing::warn!(
                    "data directory is older than its peers expect (restored, replaced or disk was full); resyncing, no action needed"
                );
                if let Err(error) = self.services.store.renew_incarnation(incarnation) {
                    tracing::error!(%error, "the fresh incarnation could not be stored");
                }
            }
            Effect::EvictModule { digest } => self.services.modules.unload(digest),
            Effect::StrictEntriesCommitted { group, entries } => {
                self.history_tails.on_committed(group, &entries);
                self.item_watchers.on_committed(&entries);
                self.feed_subscribers.on_committed(group, &entries);
            }
            effect => unreachable!("{effect:?} is not ordered"),
        }
    }

    /// Executes an effect outside the state machine's lock. Adds the reply of an inline store read
    /// to `inline_replies`.
    fn execute_unordered(&self, effect: Effect, inline_replies: &mut Vec<Input>) {
        match effect {
            Effect::Store { job, request } => match self.services.store.try_read_inline(&request) {
                Some(reply) => inline_replies.push(self.store_result(job, reply)),
                None => self.submit_to_store(job, request),
            },
            Effect::RunModule { job, request } => {
                let node = self.to_arc();
                let start_us = self.services.clock.now().wall_us;
                let on_complete = move |reply, fuel| {
                    let time_us = node.services.clock.now().wall_us.saturating_sub(start_us);
                    node.services.metrics.record_module_latency(time_us as f64 / 1e6);
                    let cost = ModuleCost { fuel, time_us };
                    node.enqueue_input(Input::ModuleResult { job, reply, cost });
                };
                self.services.module_runner.submit(request, Box::new(on_complete));
            }
            Effect::CheckSchema { job, check } => {
                let node = self.to_arc();
                self.runtime.spawn(async move {
                    let reply = node.check_schema(check).await;
                    let cost = ModuleCost::default();
                    node.enqueue_input(Input::ModuleResult { job, reply, cost });
                });
            }
            Effect::Respond { request, response } => {
                if let Some(client) = lock(&self.pending_item_requests).remove(&request) {
                    // Ignore a failed send, which only means that the client has disconnected.
                    let _ignored = client.send(response);
                }
            }
            Effect::ScanPage { request, page } => send_response(&self.pending_scans, request, page),
            Effect::Changes { request, changes } => {
                send_response(&self.pending_feed_reads, request, changes)
            }
            Effect::BucketHashes { request, hashes } => {
                send_response(&self.pending_checksums, request, hashes)
            }
            Effect::Strict { request, response } => self.send_strict_response(request, *response),
            Effect::ServeModule { to, address, digest } => {
                let node = self.to_arc();
                host::spawn_blocking(&self.runtime, move || {
                    let bytes = node.services.modules.bytes(digest).unwrap_or_else(|error| {
                        tracing::warn!(%digest, %error, "failed to read a module");
                        None
                    });
                    let message = Message::FetchModuleResponse { digest, bytes };
                    node.transport().send(to, &address, message);
                });
            }
            Effect::SaveModule { digest, bytes } => {
                let node = self.to_arc();
                host::spawn_blocking(&self.runtime, move || {
                    match node.services.modules.install(digest, &bytes) {
                        Ok(()) => {
                            tracing::info!(%digest, "installed a module from a peer");
                            node.announce_loaded_modules(vec![digest]);
                        }
                        Err(error) => {
                            tracing::warn!(%digest, %error, "failed to install a module");
                            node.step(Input::ModuleSaveFailed { digest });
                        }
                    }
                });
            }
            Effect::ServeDiagnostics { to, address, id, query } => {
                self.serve_diagnostics(to, &address, id, &query)
            }
            Effect::Diagnostics { request, response } => {
                send_response(&self.pending_diagnostics, request, response)
            }
            Effect::RemoteUsage { usage } => {
                let now_ms = self.services.clock.now().monotonic_ms;
                lock(&self.rate_limits).apply_usage_report(&usage, now_ms);
            }
            Effect::Relayed { from, message } => {
                self.on_item_event(&message.key, ItemEvent::Relayed(from, message.payload));
            }
            Effect::ItemChanged { key } => self.on_item_event(&key, ItemEvent::Changed),
            Effect::CatalogChangeResult { request, outcome } => {
                send_response(&self.pending_catalog_changes, request, outcome)
            }
            Effect::ReportFault { text } => tracing::error!(node = %self.name, "{text}"),
            effect => unreachable!("{effect:?} is ordered"),
        }
    }

    fn submit_to_store(&self, job: JobId, request: StoreRequest) {
        let node = self.to_arc();
        let on_complete = move |reply| node.enqueue_input(node.store_result(job, reply));
        self.services.store.submit(request, Box::new(on_complete));
    }

    /// Converts a store's reply to an input, and logs it if it is an unexpected error.
    fn store_result(&self, job: JobId, reply: StoreResult) -> Input {
        // Overload is not logged per request, and the store logs a full disk once. During shutdown
        // the store is closed, which does not affect acknowledged writes.
        if let Err(error) = &reply
            && !matches!(error, StoreError::Overloaded | StoreError::Full)
            && !self.is_shutting_down.load(Ordering::Relaxed)
        {
            tracing::error!(%error, "store request failed");
        }
        Input::StoreResult { job, reply }
    }

    fn log_members(&self, machine: &Machine) {
        let members = cluster_events::describe_members(machine);
        let mut logged_members = lock(&self.logged_members);
        cluster_events::log_member_changes(&logged_members, &members);
        *logged_members = members;
    }

    /// Updates the copies of the catalog that requests read without the state machine's lock.
    pub(super) fn refresh_catalog(&self, machine: &Machine) {
        let catalog = Arc::new(machine.catalog().clone());
        self.transport().set_min_format_version(catalog.min_format_version());
        cluster_events::log_catalog_changes(&self.catalog(), &catalog);
        self.load_local_modules(&catalog);
        *self.tables.write().unwrap_or_else(PoisonError::into_inner) = machine.tables().clone();
        *self.catalog.write().unwrap_or_else(PoisonError::into_inner) = catalog;
    }
}
