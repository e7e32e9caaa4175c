//! Steps the state machine and executes its effects, in [the order](kinfold_protocol::effect#order)
//! that it relies on.
//!
//! Any thread can step the state machine. It takes the queued inputs and executes the ordered
//! effects while it holds the lock, so no other thread can overtake it. On the request path, those
//! effects only append to a queue. The others, such as inline reads, run in parallel afterwards.

pub(crate) mod inbox;

use std::cell::Cell;
use std::sync::{Arc, OnceLock, Weak};

use kinfold_base::simulated;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::Catalog;
use kinfold_protocol::effect::{
    Effect, Input, JobId, ModuleCost, StoreError, StoreReply, StoreRequest, StoreResult,
};
use kinfold_protocol::machine::{MEMBERSHIP_RECORD, Machine};
use kinfold_transport::Transport;
use tokio::sync::oneshot;

use crate::driver::inbox::Inbox;
use crate::host::{self, Delay, DelayCause};
use crate::machine_lock::{MachineGuard, MachineLock};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::{AdminError, NodeServices};

/// Maximum capacity, in elements, of a per-thread effect or input buffer that is kept for reuse.
/// Larger buffers are freed.
const MAX_REUSED_BUFFER_CAPACITY: usize = 256;

/// The size of a row after which a step leaves its other reads to the store's threads. A batch of such
/// reads would block a serving thread for long enough to look like a process pause.
const MAX_INLINE_ROW_BYTES: usize = 64 << 10;

fn has_large_row(reply: &Input) -> bool {
    matches!(reply, Input::StoreResult { reply: Ok(StoreReply::Row(Some((row, _)))), .. }
        if row.set.max_encoded_bytes() > MAX_INLINE_ROW_BYTES)
}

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

/// Receives the effects that need no I/O service: responses, and notifications for components.
pub(crate) trait EffectHandler: Send + Sync {
    /// Handles an effect under the state machine's lock, which it must not acquire again.
    fn on_ordered(&self, machine: &Machine, effect: Effect);
    /// Handles an effect outside the state machine's lock.
    fn on_unordered(&self, effect: Effect);
    /// Observes an ordered store request before it is submitted.
    fn on_store_request(&self, request: &StoreRequest);
}

/// The only owner of write access to the state machine.
pub struct Driver {
    /// Weak self-reference, for callbacks that run on store and module threads.
    weak_self: Weak<Driver>,
    machine: Arc<MachineLock>,
    pub(crate) inbox: Arc<Inbox>,
    services: NodeServices,
    /// Set at the start, because the transport delivers its messages to the driver.
    transport: OnceLock<Arc<dyn Transport>>,
    /// Weak, because the components that handle effects use the driver.
    handler: Weak<dyn EffectHandler>,
    /// Whether the Tokio runtime is single-threaded. If so, client requests are queued and
    /// processed in batches, which saves about 10% CPU through cache locality. On a multi-threaded
    /// runtime, one thread's batch would block the other threads.
    is_single_threaded: bool,
    /// Whether a simulation decides where threads are preempted.
    is_simulated: bool,
}

impl Driver {
    pub(crate) fn new(
        machine: Arc<MachineLock>,
        services: NodeServices,
        handler: Weak<dyn EffectHandler>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Driver {
            weak_self: weak_self.clone(),
            machine,
            inbox: Arc::default(),
            services,
            transport: OnceLock::new(),
            handler,
            is_single_threaded: !host::is_multi_threaded(),
            is_simulated: simulated::is_active(),
        })
    }

    /// Attaches the transport, and executes the state machine's initial effects.
    pub(crate) fn start(&self, transport: Arc<dyn Transport>, initial_effects: Vec<Effect>) {
        transport.set_min_format_version(self.lock().catalog().min_format_version());
        assert!(self.transport.set(transport).is_ok(), "a node is started once");
        self.update_machine(|_, _| ((), initial_effects));
    }

    /// Locks the state machine, for a change that has no effects.
    pub(crate) fn lock(&self) -> MachineGuard<'_> {
        self.machine.lock()
    }

    fn to_arc(&self) -> Arc<Driver> {
        self.weak_self.upgrade().expect("the caller holds a reference to the driver")
    }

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
    pub(crate) fn update_machine<T>(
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
        machine.set_read_errors(self.services.store.read_errors());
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
        // A node that was dropped has no further effects.
        let Some(handler) = self.handler.upgrade() else { return effects.clear() };
        loop {
            let preemption = if effects.is_empty() { None } else { self.draw_preemption() };
            if preemption.is_none() || !is_planted(PlantedBug::EffectsOutOfOrder) {
                for effect in effects.extract_if(.., |effect| effect.is_ordered()) {
                    self.execute_ordered(&machine, effect, &*handler);
                }
            }
            drop(machine);
            if let Some(delay) = preemption {
                return self.resume_after(delay, std::mem::take(effects));
            }
            for effect in effects.drain(..) {
                self.execute_unordered(effect, inline_replies, &*handler);
            }
            if inline_replies.is_empty() {
                return;
            }

            // Reuse the state machine's last timestamp for the replies of synchronous store reads,
            // to avoid reading the clock again.
            machine = self.machine.lock();
            let now = machine.now();
            machine.set_read_errors(self.services.store.read_errors());
            machine.step_all(now, inline_replies.drain(..), effects);
        }
    }

    /// Returns a delay if a simulation preempts the calling thread.
    pub(crate) fn draw_preemption(&self) -> Option<Delay> {
        if self.is_simulated { host::draw_delay(DelayCause::Preemption) } else { None }
    }

    /// Finishes the step of a simulated thread that was preempted when it released the lock. Others
    /// can step the state machine before and after each of the remaining effects.
    #[cold]
    fn resume_after(&self, delay: Delay, effects: Vec<Effect>) {
        let driver = self.to_arc();
        tokio::spawn(async move {
            delay.await;
            let Some(handler) = driver.handler.upgrade() else { return };
            let mut inline_replies = Vec::new();
            for effect in effects {
                if is_planted(PlantedBug::EffectsOutOfOrder) && effect.is_ordered() {
                    driver.execute_ordered(&driver.lock(), effect, &*handler);
                } else {
                    driver.execute_unordered(effect, &mut inline_replies, &*handler);
                }
                host::delay(DelayCause::Preemption).await;
            }
            if !inline_replies.is_empty() {
                driver.step_all(inline_replies);
            }
        });
    }

    /// Queues an input for batch processing by the inbox task. This avoids blocking the calling
    /// store thread on the state machine's lock, and avoids a thread wake-up for each resulting
    /// message.
    pub(crate) fn enqueue_input(&self, input: Input) {
        self.inbox.push(input);
    }

    /// Executes an effect under the state machine's lock, which it must not acquire again.
    fn execute_ordered(&self, machine: &Machine, effect: Effect, handler: &dyn EffectHandler) {
        match effect {
            Effect::Send { to, address, message } => {
                self.transport().send(to, &address, message);
            }
            Effect::SendToSeed { address, message } => {
                self.transport().send_to_address(&address, message);
            }
            Effect::Store { job, request } => {
                handler.on_store_request(&request);
                self.submit_to_store(job, request);
            }
            Effect::CatalogChanged => {
                self.transport().set_min_format_version(machine.catalog().min_format_version());
                handler.on_ordered(machine, effect);
            }
            Effect::RenewIncarnation { incarnation } => {
                tracing::warn!(
                    "data directory is older than its peers expect (restored, replaced or disk was full); resyncing, no action needed"
                );
                if let Err(error) = self.services.store.renew_incarnation(incarnation) {
                    tracing::error!(%error, "the fresh incarnation could not be stored");
                }
            }
            Effect::EvictModule { digest } => self.services.modules.unload(digest),
            effect => handler.on_ordered(machine, effect),
        }
    }

    /// Executes an effect outside the state machine's lock. Adds the reply of an inline store read
    /// to `inline_replies`.
    fn execute_unordered(
        &self,
        effect: Effect,
        inline_replies: &mut Vec<Input>,
        handler: &dyn EffectHandler,
    ) {
        match effect {
            Effect::Store { job, request } if inline_replies.last().is_some_and(has_large_row) => {
                self.submit_to_store(job, request);
            }
            Effect::Store { job, request } => match self.services.store.try_read_inline(&request) {
                Some(reply) => inline_replies.push(self.store_result(job, reply)),
                None => self.submit_to_store(job, request),
            },
            Effect::RunModule { job, request } => {
                let driver = self.weak_self.clone();
                let start_us = self.services.clock.now().wall_us;
                let on_complete = move |reply, fuel| {
                    let Some(driver) = driver.upgrade() else { return };
                    let time_us = driver.services.clock.now().wall_us.saturating_sub(start_us);
                    driver.services.metrics.record_module_latency(time_us as f64 / 1e6);
                    let cost = ModuleCost { fuel, time_us };
                    driver.enqueue_input(Input::ModuleResult { job, reply, cost });
                };
                self.services.module_runner.submit(request, Box::new(on_complete));
            }
            effect => handler.on_unordered(effect),
        }
    }

    fn submit_to_store(&self, job: JobId, request: StoreRequest) {
        // The driver owns the store, so a queued request must not own the driver.
        let driver = self.weak_self.clone();
        let on_complete = move |reply| {
            if let Some(driver) = driver.upgrade() {
                driver.enqueue_input(driver.store_result(job, reply));
            }
        };
        self.services.store.submit(request, Box::new(on_complete));
    }

    /// Converts a store's reply to an input, and logs it if it is an unexpected error.
    fn store_result(&self, job: JobId, reply: StoreResult) -> Input {
        match &reply {
            // Overload is not logged per request, and the store logs a full disk once.
            Ok(_) | Err(StoreError::Overloaded | StoreError::Full) => {}
            Err(StoreError::Closed) => tracing::debug!("a request reached the closed store"),
            Err(error) => tracing::error!(%error, "store request failed"),
        }
        Input::StoreResult { job, reply }
    }

    /// Modifies the local catalog and waits until the change is durable on this node. Peers learn
    /// of it by gossip.
    pub(crate) async fn update_local_catalog<T>(
        &self,
        change: impl FnOnce(&mut Catalog) -> T,
    ) -> Result<T, AdminError> {
        self.update_cluster_state(|machine, now| machine.change_catalog(now, change)).await
    }

    /// Applies `update` to the state machine's gossiped state, executes the effects, and waits
    /// until the state is durable on this node.
    pub(crate) async fn update_cluster_state<T>(
        &self,
        update: impl FnOnce(&mut Machine, Now) -> (T, Vec<Effect>),
    ) -> Result<T, AdminError> {
        let result = self.update_machine(update);
        // Submit the record under the lock, so that it cannot replace a later one.
        let write = {
            let machine = self.machine.lock();
            let bytes = machine.encode_membership_record().into();
            self.call_store(StoreRequest::PutMeta { name: MEMBERSHIP_RECORD, bytes })
        };
        write.await?;
        Ok(result)
    }

    /// Passes a client request to the state machine: batched on a single-threaded runtime, directly
    /// otherwise.
    pub(crate) fn submit_input(&self, input: Input) {
        if self.is_single_threaded { self.enqueue_input(input) } else { self.step(input) }
    }

    /// Submits a store request immediately, bypassing the state machine. Returns the future reply.
    pub(crate) fn call_store(
        &self,
        request: StoreRequest,
    ) -> impl Future<Output = Result<StoreReply, StoreError>> + use<> {
        let (reply_sender, reply) = oneshot::channel();
        // Ignore a failed send: the store still executes the request after the caller has dropped
        // this future.
        let callback = Box::new(move |result| drop(reply_sender.send(result)));
        self.services.store.submit(request, callback);
        async { reply.await.unwrap_or(Err(StoreError::Closed)) }
    }

    pub(crate) fn transport(&self) -> &Arc<dyn Transport> {
        self.transport.get().expect("a node is started before it is stepped")
    }
}
