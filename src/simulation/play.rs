//! Dispatches simulation events to nodes and executes the effects that they return.

use super::network::{Fate, Frame};
use super::{Event, World};
use crate::format::frame::{self, FrameError};
use crate::protocol::effect::{Address, Effect, GuestCost, GuestReply, Input, JobId};
use crate::protocol::id::NodeId;
use crate::protocol::message::Message;
use crate::store::Store;

/// Upper bound on message delay, including all slowdowns, so that no message outlives the wait at
/// the end of a run.
const DELAY_MAX_MS: u64 = 1_900;
/// Maximum additional delay of a duplicated message.
const REPEATED_WITHIN_MS: u64 = 50;

/// A crash that happens after a node has processed a given number of events.
#[derive(Clone, Copy, Debug)]
pub(super) struct Doom {
    pub after_events: u64,
    pub silent: bool,
    /// Whether the crash commits only part of the store's queued writes.
    pub torn: bool,
}

impl Event {
    fn node(&self) -> usize {
        match self {
            Event::Deliver(frame) => frame.to,
            Event::Tick { node, .. }
            | Event::Undelivered { node, .. }
            | Event::Disconnected { node, .. }
            | Event::Commit { node, .. }
            | Event::ReadNow { node, .. }
            | Event::Stored { node, .. }
            | Event::Guest { node, .. }
            | Event::Knock { node, .. }
            | Event::Asked { node, .. }
            | Event::AskedStrict { node, .. }
            | Event::Kept { node, .. } => *node,
        }
    }

    fn life(&self) -> u64 {
        match self {
            Event::Deliver(frame) => frame.life,
            Event::Tick { life, .. }
            | Event::Undelivered { life, .. }
            | Event::Disconnected { life, .. }
            | Event::Commit { life, .. }
            | Event::ReadNow { life, .. }
            | Event::Stored { life, .. }
            | Event::Guest { life, .. }
            | Event::Knock { life, .. }
            | Event::Asked { life, .. }
            | Event::AskedStrict { life, .. }
            | Event::Kept { life, .. } => *life,
        }
    }
}

impl World {
    pub(super) fn happen(&mut self, event: Event) {
        if let Event::Knock { node, life } = event {
            return self.knock(node, life);
        }
        let sim = &mut self.nodes[event.node()];
        if sim.life != event.life() || sim.machine.is_none() {
            return;
        }
        if let Some(held) = &mut sim.paused {
            held.push(event);
            return;
        }
        if let Some(doom) = &mut sim.doomed {
            doom.after_events = doom.after_events.saturating_sub(1);
        }
        self.happened += 1;
        match event {
            Event::Tick { node, life } => self.on_tick(node, life),
            Event::Deliver(frame) => self.deliver(&frame),
            Event::Undelivered { node, to, message, unsaid, .. } => {
                let input = Input::Undelivered { to, message: *message, overloaded: unsaid };
                self.step(node, input);
            }
            Event::Disconnected { node, peer, .. } => {
                self.step(node, Input::Disconnected { peer });
            }
            Event::Commit { node, .. } => self.commit(node),
            Event::ReadNow { node, job, request, .. } => self.read(node, job, *request),
            Event::Stored { node, job, reply, .. } => {
                let reply = *reply;
                self.step(node, Input::Stored { job, reply });
            }
            Event::Guest { node, life, job, reply } => self.on_guest(node, life, job, reply),
            Event::Asked { node, request, item, asked_ms, .. } => {
                self.on_asked(node, request, *item, asked_ms)
            }
            Event::AskedStrict { node, input, asked_ms, .. } => {
                self.on_asked_strict(node, *input, asked_ms)
            }
            Event::Kept { node, digest, .. } => self.keep_module(node, digest),
            Event::Knock { .. } => unreachable!("only who is down knocks"),
        }
    }

    fn on_tick(&mut self, node: usize, life: u64) {
        self.bury(node);
        let in_ms = self.settings.tick_ms * self.slowness(node).min(4);
        self.plan(in_ms, Event::Tick { node, life });
        self.step(node, Input::Tick);
        self.observe(node);
        self.look_again(node);
        self.renew_outdated(node);
    }

    fn on_guest(&mut self, node: usize, life: u64, job: JobId, reply: GuestReply) {
        let cost = GuestCost::default();
        if let Some(ledger) = &mut self.scene.ledger {
            ledger.decide(node, life, job);
        }
        self.step(node, Input::Guest { job, reply, cost });
        if let Some(ledger) = &mut self.scene.ledger {
            ledger.decided();
        }
    }

    fn deliver(&mut self, frame: &Frame) {
        let mut message =
            frame::decode_one(&frame.bytes, frame.version).expect("our own frame").expect("whole");
        message.spend(self.now_ms - frame.sent_ms);
        self.note(&frame.bytes);
        if let Some(tracer) = &mut self.tracer {
            let receiver = self.nodes[frame.to].identity.node;
            if let Some((item, text)) = tracer.describe(frame.sender, receiver, &message) {
                let (from, to) = (frame.from, frame.to);
                let text = format!("n{from} → n{to} {text}");
                tracer.tell(self.now_ms, Some(&item), text);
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
        let mut effects = machine.step(now, input);
        let ends = match self.nodes[node].doomed {
            Some(doom) if doom.after_events == 0 => Some(doom),
            _ => None,
        };
        if ends.is_some() {
            let done = self.below(effects.len() as u64 + 1) as usize;
            effects.truncate(done);
        }
        self.carry_out(node, effects);
        if let Some(doom) = ends {
            if doom.torn {
                self.tear(node);
            }
            self.end(node, doom.silent);
        }
    }

    pub(super) fn carry_out(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, address, message } => self.send(node, to, &address, message),
                Effect::Contact { address, message } => {
                    self.send(node, NodeId::NOBODY, &address, message);
                }
                Effect::Store { job, request } => self.ask_store(node, job, request),
                Effect::Guest { job, request } => self.run_guest(node, job, &request),
                Effect::Respond { request, response } => {
                    self.note(&request.0.to_be_bytes());
                    if let Some(tracer) = &mut self.tracer
                        && let Some(item) = tracer.item_of_request(request)
                    {
                        let text =
                            format!("n{node} answers: {}", super::trace::response(&response));
                        tracer.tell(self.now_ms, Some(&item), text);
                    }
                    let twice = self.responses.insert(request, response).is_some();
                    assert!(!twice, "a request was answered twice");
                }
                Effect::RenewIncarnation { incarnation } => {
                    let store = &self.nodes[node].disk.store;
                    store.renew_incarnation(incarnation).expect("memory does not fail");
                }
                Effect::ServeModule { to, address, digest } => {
                    self.serve_module(node, to, &address, digest)
                }
                Effect::KeepModule { digest, .. } => self.plan_keeping(node, digest),
                Effect::Published { request, outcome } => {
                    let twice = self.outcomes.insert(request, outcome).is_some();
                    assert!(!twice, "an operator was answered twice");
                }
                Effect::Page { request, page } => {
                    let twice = self.pages.insert(request, page).is_some();
                    assert!(!twice, "a page was given twice");
                }
                Effect::Changes { request, changes } => {
                    let twice = self.changes.insert(request, changes).is_some();
                    assert!(!twice, "changes were told twice");
                }
                Effect::Strict { request, response } => self.tell_strict(node, request, *response),
                // Simulated clients never request partition checksums.
                Effect::Sums { .. } => {}
                // The simulation has no rate limits.
                Effect::UsedElsewhere { .. } => {}
                Effect::ForgetModule { .. }
                | Effect::CatalogChanged
                | Effect::MembersChanged
                | Effect::Fault { .. } => {}
            }
        }
    }

    pub(super) fn send(&mut self, from: usize, to: NodeId, at: &Address, message: Message) {
        let target = self.by_address.get(at).copied();
        let delay_max_ms = self.network.delay_max_ms;
        let delay_max_ms = delay_max_ms.unwrap_or(self.settings.delay_max_ms);
        let in_ms = ((1 + self.below(delay_max_ms)) * self.slowness(from)).min(DELAY_MAX_MS);
        let Some(target) = target else { return };
        let is_cut = self.network.is_broken(from, target);
        if !self.is_up(target) || self.network.refuses(from, target) {
            let end = self.nodes[target].end;
            let silent = !self.is_up(target) && end.is_some_and(|end| end.silent);
            if !silent && !is_cut {
                // Simulate "connection refused".
                let life = self.nodes[from].life;
                let message = Box::new(message);
                self.plan(
                    in_ms,
                    Event::Undelivered { node: from, life, to, message, unsaid: false },
                );
            }
            return;
        }
        if self.below(100) < self.settings.loss + self.network.extra_loss {
            return;
        }
        let mut bytes = bytes::BytesMut::new();
        let speaks = |node: usize| self.nodes[node].identity.wire_version;
        let version = speaks(from).min(speaks(target));
        if let Err(error) = frame::encode(&message, version, &mut bytes) {
            assert!(matches!(error, FrameError::TooNew(_)), "{error}");
            let unsaid = Event::Undelivered {
                node: from,
                life: self.nodes[from].life,
                to,
                message: Box::new(message),
                unsaid: true,
            };
            return self.plan(in_ms, unsaid);
        }
        let frame = Frame {
            from,
            sender: self.nodes[from].identity.node,
            to: target,
            life: self.nodes[target].life,
            version,
            sent_ms: self.now_ms,
            bytes: bytes.to_vec(),
        };
        let in_ms = (in_ms * self.slowness(target)).min(DELAY_MAX_MS);
        match self.network.fate(frame) {
            Fate::Goes(frame) => {
                let duplication = self.settings.duplication + self.network.extra_duplication;
                if self.below(100) < duplication {
                    let again_ms = in_ms + self.below(REPEATED_WITHIN_MS);
                    self.plan(again_ms, Event::Deliver(frame.clone()));
                }
                self.plan(in_ms, Event::Deliver(frame));
            }
            Fate::Kept | Fate::Lost => {}
        }
    }

    /// Delivers the messages that a clogged link had queued, in order.
    pub(super) fn release(&mut self, frames: Vec<Frame>) {
        for frame in frames {
            self.plan(1, Event::Deliver(frame));
        }
    }

    /// Notifies every reachable peer of a killed process, as TCP resets would.
    pub(super) fn break_connections(&mut self, gone: usize) {
        let peer = self.nodes[gone].identity.node;
        for node in 0..self.nodes.len() {
            if node == gone || !self.is_up(node) || self.network.is_broken(gone, node) {
                continue;
            }
            let in_ms = 1 + self.below(self.settings.delay_max_ms);
            let life = self.nodes[node].life;
            self.plan(in_ms, Event::Disconnected { node, life, peer });
        }
    }
}
