//! Dispatches simulation events to nodes and executes the effects that they return.

use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::{Address, Effect, Input, JobId, ModuleCost, ModuleResponse};
use kinfold_protocol::format::frame::{self, FrameError};
use kinfold_protocol::message::Message;

use crate::network::{Frame, RouteOutcome};
use crate::random::Choose;
use crate::{NodeEvent, SimEvent, Simulation};

/// Upper bound on message delay, including all slowdowns, so that every message arrives within the
/// settling period at the end of a simulation run.
const MAX_MESSAGE_DELAY_MS: u64 = 1_900;
/// Maximum additional delay of a duplicated message.
const MAX_DUPLICATE_DELAY_MS: u64 = 50;

/// A crash that happens after a node has processed a given number of events.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScheduledCrash {
    pub events_until_crash: u64,
    pub drops_packets: bool,
    /// Whether the crash commits only part of the store's queued writes.
    pub tears_writes: bool,
}

impl Simulation {
    pub(super) fn dispatch(&mut self, NodeEvent { node, incarnation, event }: NodeEvent) {
        if let SimEvent::RetryAdmission = event {
            return self.retry_admission(node, incarnation);
        }
        let sim_node = &mut self.nodes[node];
        if sim_node.incarnation != incarnation || sim_node.machine.is_none() {
            return;
        }
        if let Some(buffered_events) = &mut sim_node.paused_events {
            buffered_events.push(NodeEvent { node, incarnation, event });
            return;
        }
        if let Some(crash) = &mut sim_node.scheduled_crash {
            crash.events_until_crash = crash.events_until_crash.saturating_sub(1);
        }
        self.events_processed += 1;
        match event {
            SimEvent::Tick => self.on_tick(node),
            SimEvent::Deliver(frame) => self.deliver(&frame),
            SimEvent::Input(input) => self.step(node, *input),
            SimEvent::Commit => self.commit_next_write(node),
            SimEvent::StorageStep => self.step_storage(node),
            SimEvent::StoreRead(job, request) => self.execute_read(node, job, *request),
            SimEvent::ModuleCompleted(job, reply) => self.on_module_completed(node, job, reply),
            SimEvent::ClientRequest { request, item, sent_at_ms } => {
                self.on_delayed_request(node, request, *item, sent_at_ms)
            }
            SimEvent::StrictClientRequest { input, sent_at_ms } => {
                self.on_strict_request(node, *input, sent_at_ms)
            }
            SimEvent::ModulePersisted(digest) => self.store_module(node, digest),
            SimEvent::RetryAdmission => unreachable!("admission retries are handled above"),
        }
    }

    fn on_tick(&mut self, node: usize) {
        self.advance_removals(node);
        let delay_ms = self.settings.tick_ms * self.slowdown_factor(node).min(4);
        self.schedule(delay_ms, node, SimEvent::Tick);
        self.step(node, Input::Tick);
        self.tick_storage(node);
        self.check_rebuild(node);
        self.sample_failure_detector(node);
        self.recheck_admission(node);
        self.reset_outdated_raft_store(node);
    }

    fn on_module_completed(&mut self, node: usize, job: JobId, reply: ModuleResponse) {
        let cost = ModuleCost::default();
        if let Some(ledger) = &mut self.scenario.ledger {
            ledger.begin_module_response(node, self.nodes[node].incarnation, job);
        }
        self.step(node, Input::ModuleResult { job, reply, cost });
        if let Some(ledger) = &mut self.scenario.ledger {
            ledger.end_module_response();
        }
    }

    fn deliver(&mut self, frame: &Frame) {
        let mut message = frame::decode_one(&frame.bytes, frame.wire_version)
            .expect("our own frame")
            .expect("frame is complete");
        message.deduct_elapsed(self.now_ms - frame.sent_ms);
        self.hash_event(&frame.bytes);
        if let Some(tracer) = &mut self.tracer {
            let receiver = self.nodes[frame.to].identity.node;
            if let Some((item, text)) = tracer.describe_message(frame.sender, receiver, &message) {
                let (from, to) = (frame.from, frame.to);
                let text = format!("n{from} → n{to} {text}");
                tracer.record(self.now_ms, Some(&item), text);
            }
        }
        let from = frame.sender;
        self.step(frame.to, Input::Peer { from, message });
    }

    /// Feeds one input to a node's state machine. If a scheduled crash is due, executes only a
    /// random prefix of the effects and then crashes the node.
    pub(super) fn step(&mut self, node: usize, input: Input) {
        let now = self.now(node);
        let Some(machine) = &mut self.nodes[node].machine else {
            return;
        };
        let is_module_unavailable = crate::module_runner::is_module_unavailable(&input);
        let mut effects = machine.step(now, input);
        if is_module_unavailable {
            self.check_no_conflict_reported(node, &effects);
        }
        let due_crash = match self.nodes[node].scheduled_crash {
            Some(crash) if crash.events_until_crash == 0 => Some(crash),
            _ => None,
        };
        if due_crash.is_some() {
            let executed_count = self.rng.below(effects.len() as u64 + 1) as usize;
            effects.truncate(executed_count);
        }
        self.execute_effects(node, effects);
        if let Some(crash) = due_crash {
            if crash.tears_writes {
                self.simulate_torn_writes(node);
            }
            self.terminate(node, crash.drops_packets);
        }
    }

    pub(super) fn execute_effects(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, address, message } => self.send(node, to, &address, message),
                Effect::SendToSeed { address, message } => {
                    self.send(node, NodeId::UNSPECIFIED, &address, message);
                }
                Effect::Store { job, request } => self.submit_to_store(node, job, request),
                Effect::RunModule { job, request } => self.run_module(node, job, &request),
                Effect::CheckSchema { job, check } => {
                    self.schedule(1, node, SimEvent::ModuleCompleted(job, check.run()));
                }
                Effect::Respond { request, response } => {
                    self.hash_event(&request.0.to_be_bytes());
                    if let Some(tracer) = &mut self.tracer
                        && let Some(item) = tracer.item_of_request(request)
                    {
                        let text = format!(
                            "n{node} responds: {}",
                            crate::trace::describe_response(&response)
                        );
                        tracer.record(self.now_ms, Some(&item), text);
                    }
                    let is_duplicate = self.responses.insert(request, response).is_some();
                    assert!(!is_duplicate, "duplicate response to an item request");
                }
                Effect::RenewIncarnation { incarnation } => {
                    self.nodes[node].disk.renew_incarnation(incarnation)
                }
                Effect::ServeModule { to, address, digest } => {
                    self.serve_module(node, to, &address, digest)
                }
                Effect::SaveModule { digest, .. } => self.schedule_module_store(node, digest),
                Effect::CatalogChangeResult { request, outcome } => {
                    let is_duplicate = self.publish_outcomes.insert(request, outcome).is_some();
                    assert!(!is_duplicate, "duplicate response to a catalog change");
                }
                Effect::ScanPage { request, page } => {
                    let is_duplicate = self.scan_responses.insert(request, page).is_some();
                    assert!(!is_duplicate, "duplicate response to a scan");
                }
                Effect::Changes { request, changes } => {
                    let is_duplicate =
                        self.change_feed_responses.insert(request, changes).is_some();
                    assert!(!is_duplicate, "duplicate response to a change feed request");
                }
                Effect::Strict { request, response } => {
                    self.on_strict_response(node, request, *response)
                }
                // Ignore partition checksum responses, which simulated clients never request.
                Effect::BucketHashes { .. } => {}
                // Ignore usage reports (the simulation has no rate limits) and notifications that
                // only the real server needs.
                Effect::RemoteUsage { .. } => {}
                Effect::EvictModule { .. }
                | Effect::ServeDiagnostics { .. }
                | Effect::Diagnostics { .. }
                | Effect::Relayed { .. }
                | Effect::ItemChanged { .. }
                | Effect::CatalogChanged
                | Effect::MembersChanged
                | Effect::StrictEntriesCommitted { .. }
                | Effect::ReportFault { .. } => {}
            }
        }
    }

    pub(super) fn send(&mut self, from: usize, to: NodeId, address: &Address, message: Message) {
        if let Message::Propose { key, set, .. } = &message
            && set.has_versions()
        {
            self.audit.open_proposals.insert((key.clone(), set.hash()));
        }
        let target = self.node_by_address.get(address).copied();
        let delay_max_ms = self.network.delay_max_ms;
        let delay_max_ms = delay_max_ms.unwrap_or(self.settings.delay_max_ms);
        let delay_ms = ((1 + self.rng.below(delay_max_ms)) * self.slowdown_factor(from))
            .min(MAX_MESSAGE_DELAY_MS);
        let Some(target) = target else { return };
        let is_link_cut = self.network.is_blocked(from, target);
        if !self.is_up(target) || self.network.secrets_differ(from, target) {
            let crash = self.nodes[target].last_crash;
            let drops_packets =
                !self.is_up(target) && crash.is_some_and(|crash| crash.drops_packets);
            if !drops_packets && !is_link_cut {
                // Simulate "connection refused".
                let failure = Input::Undelivered { to, message, overloaded: false };
                self.schedule(delay_ms, from, SimEvent::Input(Box::new(failure)));
            }
            return;
        }
        if self.rng.below(100) < self.settings.loss_percent + self.network.extra_loss_percent {
            return;
        }
        let mut bytes = bytes::BytesMut::new();
        let wire_version = |node: usize| self.nodes[node].identity.wire_version;
        let wire_version = wire_version(from).min(wire_version(target));
        if let Err(error) = frame::encode(&message, wire_version, &mut bytes) {
            assert!(matches!(error, FrameError::TooNew(_)), "{error}");
            // The negotiated wire version cannot encode the message.
            let failure = Input::Undelivered { to, message, overloaded: true };
            return self.schedule(delay_ms, from, SimEvent::Input(Box::new(failure)));
        }
        let frame = Frame {
            from,
            sender: self.nodes[from].identity.node,
            to: target,
            receiver_incarnation: self.nodes[target].incarnation,
            wire_version,
            sent_ms: self.now_ms,
            bytes: bytes.to_vec(),
        };
        let delay_ms =
            delay_ms * self.slowdown_factor(target) + self.settings.setup.delay_ms(&message);
        let mut delay_ms = delay_ms.min(MAX_MESSAGE_DELAY_MS);
        if self.nodes[from].identity.zone != self.nodes[target].identity.zone {
            delay_ms += self.settings.cross_zone_delay_ms;
        }
        match self.network.route(frame) {
            RouteOutcome::Deliver(frame) => {
                let duplication_percent =
                    self.settings.duplication_percent + self.network.extra_duplication_percent;
                if self.rng.below(100) < duplication_percent {
                    let duplicate_delay_ms = delay_ms + self.rng.below(MAX_DUPLICATE_DELAY_MS);
                    self.schedule(duplicate_delay_ms, target, SimEvent::Deliver(frame.clone()));
                }
                self.schedule(delay_ms, target, SimEvent::Deliver(frame));
            }
            RouteOutcome::Queued | RouteOutcome::Lost => {}
        }
    }

    /// Delivers, in order, the messages that were queued while a network link was stalled.
    pub(super) fn release_frames(&mut self, frames: Vec<Frame>) {
        for frame in frames {
            if frame.receiver_incarnation == self.nodes[frame.to].incarnation {
                self.schedule(1, frame.to, SimEvent::Deliver(frame));
            }
        }
    }

    /// Notifies every reachable peer of a killed process, as TCP resets would.
    pub(super) fn break_connections(&mut self, crashed_node: usize) {
        let peer = self.nodes[crashed_node].identity.node;
        for node in 0..self.nodes.len() {
            if node == crashed_node
                || !self.is_up(node)
                || self.network.is_blocked(crashed_node, node)
            {
                continue;
            }
            let delay_ms = 1 + self.rng.below(self.settings.delay_max_ms);
            self.schedule(delay_ms, node, SimEvent::Input(Box::new(Input::Disconnected { peer })));
        }
    }
}
