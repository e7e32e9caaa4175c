//! Routes client requests to Raft leaders, and retries them.
//!
//! The receiving node sends a request to the presumed leader. If that node has lost leadership,
//! times out or goes down, the request is retried on another node with the same request id, until
//! the client's deadline.
//!
//! Guarantees: each client gets exactly one response. Only the reply to the latest attempt counts,
//! because an earlier rejection says nothing about a later attempt. A write that may still be in
//! flight is never reported as not applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::id::{NodeId, Partition};
use super::super::pending::Pending;
use super::super::request::{Ask, Refusal, Request, Response};
use super::super::transactions::coordinator::Question;
use super::shell::{Asker, Served, size_bytes};
use super::{Call, Effect, Groups, Reply};

/// How long a node waits for a reply before it wakes the group and tries another member, in
/// milliseconds. Roughly the time until an election starts. Doubles with each attempt.
const PATIENCE_MS: u64 = 500;
/// The delay before a retry when no leader is known, in milliseconds.
const PAUSE_MS: u64 = 20;
/// How many leader redirects are followed without a delay. More indicate a redirect loop, which
/// lasts until the members learn of a new leader.
const MAX_HINTS: u32 = 3;
/// The limit on the total size of pending client requests. Further requests are rejected
/// immediately, but an idle node accepts a request of any size.
const MAX_BYTES: usize = 256 << 20;

/// The least time between two log lines about mismatched responses, in milliseconds. A faulty peer
/// causes one with every retry.
const REPORT_EVERY_MS: u64 = 10_000;

/// The source of a routed request, to which the response is delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    Client(u64),
    /// A peer that cannot reach the leader and uses this node as a relay.
    Node(Asker),
    /// A local Raft group that sent an internal request, identified by job id.
    Errand(u64),
    /// A local transaction coordinator, identified by its id.
    Coordinator(u64, Question),
}

/// A request that awaits a response from its group's leader, with its retry state.
#[derive(Debug)]
struct Asked {
    origin: Origin,
    request: Arc<Request>,
    deadline_ms: u64,
    /// When the current attempt times out or the next retry is due.
    due_ms: u64,
    patience_ms: u64,
    asked: Option<NodeId>,
    /// The node that failed the last attempt, which the next attempt avoids.
    avoided: Option<NodeId>,
    /// The nodes that reported not knowing the group or its leader.
    strangers: Vec<NodeId>,
    /// True if the current target was asked to relay the request to the leader.
    relays: bool,
    /// The number of redirects followed since the last retry delay.
    hints: u32,
    /// True if an earlier attempt may have been executed, or may still be.
    may_be_done: bool,
}

/// The requests that this node is routing to group leaders.
#[derive(Debug)]
pub(super) struct Asking {
    /// The pending requests, by the RPC id of their latest attempt.
    questions: Pending<u64, Asked>,
    /// No request has a timeout or retry before this time.
    due_ms: u64,
    last: u64,
    bytes: usize,
    /// The last known leader of each group that this node is not a member of. For its own groups,
    /// the last successful relay.
    leaders: BTreeMap<Partition, NodeId>,
    /// When the next mismatched response may be logged.
    report_ms: u64,
}

impl Asking {
    /// Creates a router. `first_rpc_id` must start a range of ids that no earlier incarnation of
    /// this process used.
    pub fn new(first: u64) -> Self {
        Asking {
            questions: Pending::new(),
            due_ms: u64::MAX,
            last: first,
            bytes: 0,
            leaders: BTreeMap::new(),
            report_ms: 0,
        }
    }

    pub fn is_busy(&self) -> bool {
        !self.questions.is_empty()
    }

    /// Stores a request under a new RPC id, so that replies to earlier attempts are ignored.
    fn insert(&mut self, question: Asked) -> u64 {
        self.last += 1;
        self.keep(self.last, question);
        self.last
    }

    fn keep(&mut self, number: u64, question: Asked) {
        self.due_ms = self.due_ms.min(question.due_ms);
        self.questions.insert(number, question);
    }

    fn remove(&mut self, number: u64) -> Option<Asked> {
        self.questions.remove(&number)
    }

    /// Returns the RPC ids of the requests with an expired timer, earliest first.
    fn due(&mut self, now_ms: u64) -> Vec<u64> {
        if now_ms < self.due_ms {
            return Vec::new();
        }
        let all = self.questions.iter();
        let all = all.map(|(number, question)| (question.due_ms, *number));
        let (mut due, later): (Vec<_>, Vec<_>) = all.partition(|(due_ms, _)| *due_ms <= now_ms);
        due.sort_unstable();
        self.due_ms = later.iter().map(|(due_ms, _)| *due_ms).min().unwrap_or(u64::MAX);
        due.into_iter().map(|(_, number)| number).collect()
    }

    /// Returns the RPC ids of the requests whose current attempt went to `node`.
    fn asked_of(&self, node: NodeId) -> Vec<u64> {
        let asked = |question: &Asked| question.asked == Some(node);
        let all = self.questions.iter();
        let asked = all.filter(|(_, question)| asked(question));
        sorted(asked.map(|(number, _)| *number))
    }
}

/// Sorts RPC ids, so that processing order does not depend on the map's iteration order.
fn sorted(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    numbers
}

impl Asked {
    fn is_read(&self) -> bool {
        self.request.ask.is_read()
    }

    /// Returns true if the request may be relayed through another node. Only the originating node
    /// uses relays, which prevents loops.
    fn may_relay(&self) -> bool {
        !matches!(self.origin, Origin::Node(_)) && self.request.ask != Ask::GetStale
    }

    /// Abandons the current attempt, which the unresponsive target may still execute.
    fn lose(&mut self) {
        self.avoided = self.asked.take();
        self.may_be_done |= self.avoided.is_some() && !self.is_read();
    }
}

impl Groups {
    /// Returns the last known leader of a partition, or `None` if this node knows of none.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        let group = self.groups.get(&partition);
        let leader = group.and_then(|group| group.raft.leader());
        let leader = leader.map(|leader| leader.node);
        leader.or_else(|| self.asking.leaders.get(&partition).copied())
    }

    /// Starts a client request, through a coordinator if it is a transaction.
    pub(super) fn on_client(&mut self, client: u64, request: Arc<Request>, timeout_ms: u64) {
        if self.shell.founding == 0 {
            // A client is waiting, so start the bootstrap without further delay.
            let now_ms = self.shell.now_ms();
            self.found(|founding, _, _| founding.on_rumour(now_ms));
            self.begin_founding();
        }
        match request.ask {
            Ask::Transact(_) => self.transact(client, Arc::unwrap_or_clone(request), timeout_ms),
            _ => self.begin(Origin::Client(client), request, timeout_ms),
        }
    }

    pub(super) fn begin(&mut self, origin: Origin, mut request: Arc<Request>, timeout_ms: u64) {
        if request.attempt.is_first && request.attempt.sent_us == 0 {
            Arc::make_mut(&mut request).attempt.sent_us = self.shell.time_us;
        }
        let now_ms = self.shell.now_ms();
        let mut question = Asked {
            origin,
            deadline_ms: now_ms + timeout_ms,
            due_ms: 0,
            patience_ms: PATIENCE_MS,
            asked: None,
            avoided: None,
            strangers: Vec::new(),
            relays: false,
            hints: 0,
            may_be_done: false,
            request,
        };
        question.may_be_done = !question.request.attempt.is_first && !question.is_read();
        let bytes = size_bytes(&question.request);
        if self.asking.bytes > 0 && self.asking.bytes + bytes > MAX_BYTES {
            return self.answer(origin, Response::Refused(Refusal::Overloaded));
        }
        self.asking.bytes += bytes;
        self.ask(question, None);
    }

    /// Sends a request to `leader_hint`, or else to the most likely leader.
    fn ask(&mut self, question: Asked, hint: Option<NodeId>) {
        let to = hint.or_else(|| self.likeliest(&question));
        let relay = self.relay_for(&question).filter(|_| to == Some(self.shell.me.node));
        match relay {
            Some(relay) => self.put_to(question, Some(relay), true),
            None => self.put_to(question, to, false),
        }
    }

    /// Returns the member that last relayed successfully, if this node still knows no leader
    /// itself.
    fn relay_for(&self, question: &Asked) -> Option<NodeId> {
        let partition = question.request.partition;
        let relay = *self.asking.leaders.get(&partition)?;
        let group = self.groups.get(&partition)?;
        let is_fit = question.avoided != Some(relay) && !self.shell.down.contains(&relay);
        let is_needed = group.raft.leader().is_none() && question.may_relay();
        (is_fit && is_needed).then_some(relay)
    }

    /// Sends one attempt to `to`, or schedules a retry if there is no target. With `should_relay`,
    /// a target that is not the leader forwards the request.
    fn put_to(&mut self, mut question: Asked, to: Option<NodeId>, relays: bool) {
        let now_ms = self.shell.now_ms();
        let left_ms = question.deadline_ms.saturating_sub(now_ms);
        let Some(to) = to.filter(|_| self.shell.founding != 0) else {
            question.due_ms = question.deadline_ms.min(now_ms + question.patience_ms);
            self.asking.insert(question);
            return;
        };
        question.asked = Some(to);
        question.relays = relays;
        question.due_ms = now_ms + question.patience_ms.min(left_ms);
        let mut request = question.request.clone();
        if question.may_be_done && request.attempt.is_first {
            Arc::make_mut(&mut request).attempt.is_first = false;
        }
        // The target gets a shorter timeout, so that its error arrives before this node's deadline.
        let timeout_ms = left_ms - left_ms / 10;
        let number = self.asking.insert(question);
        if to != self.shell.me.node {
            let ask = super::Ask {
                question: number,
                derivations: self.shell.wished_for(&request),
                request,
                timeout_ms,
                relays,
            };
            return self.shell.ask(to, ask);
        }
        let served = Served {
            asker: Asker { node: to, question: number },
            deadline_ms: now_ms + timeout_ms,
            request,
            _room: None,
        };
        self.serve(served);
    }

    /// Returns the most likely leader for a request, or any replica for a stale read. Returns
    /// `None` if no candidate is known.
    fn likeliest(&mut self, question: &Asked) -> Option<NodeId> {
        let me = self.shell.me.node;
        let partition = question.request.partition;
        let is_fit = |node: &NodeId, down: &BTreeSet<NodeId>| {
            !down.contains(node) && question.avoided != Some(*node)
        };
        let is_stale = matches!(question.request.ask, Ask::GetStale);
        if is_stale && self.may_show(partition) {
            return Some(me);
        }
        let group = self.group(partition);
        if let Some(group) = group.filter(|group| !is_stale && !group.raft.is_dismissed()) {
            // Without a responsive leader, queue the request on the local member until one is
            // elected.
            let leader = group.raft.leader().map(|leader| leader.node);
            let leader = leader.filter(|node| is_fit(node, &self.shell.down));
            return Some(leader.unwrap_or(me));
        }
        let known = self.asking.leaders.get(&partition).copied();
        let mut all: Vec<NodeId> = known.into_iter().collect();
        all.extend(self.candidates(partition));
        all.retain(|node| *node != me);
        let is_new = |node: &&NodeId| !question.strangers.contains(node);
        all.iter()
            .filter(is_new)
            .find(|node| is_fit(node, &self.shell.down))
            .or_else(|| all.iter().find(|node| question.avoided != Some(**node)))
            .or_else(|| all.first())
            .copied()
    }

    /// Handles the reply to a routed request.
    pub(super) fn on_reply(&mut self, from: NodeId, number: u64, reply: Reply) {
        let Some(mut question) = self.asking.remove(number) else {
            // The attempt was superseded by a retry, or the request has timed out.
            return;
        };
        if question.asked != Some(from) {
            self.asking.keep(number, question);
            return self.report_mismatch(from);
        }
        match reply {
            Reply::Told(response) if !response.matches(&question.request.ask) => {
                // The request may have been executed, so this counts as a lost response.
                question.lose();
                question.due_ms = question.deadline_ms.min(self.shell.now_ms() + PAUSE_MS);
                self.asking.insert(question);
                self.report_mismatch(from);
            }
            Reply::Told(response) => {
                let partition = question.request.partition;
                if from != self.shell.me.node && (question.relays || !self.is_member(partition)) {
                    self.asking.leaders.insert(partition, from);
                }
                self.finish(question, response);
            }
            Reply::NoLeader => {
                question.asked = None;
                self.give_up(question);
            }
            Reply::Elsewhere { leader, may_be_done } => {
                question.asked = None;
                question.avoided = None;
                question.may_be_done |= may_be_done;
                question.hints += 1;
                if leader.is_none() && from != self.shell.me.node {
                    // Once every candidate has been tried, start over, because the membership may
                    // have changed.
                    if question.strangers.contains(&from) {
                        question.strangers.clear();
                    }
                    question.strangers.push(from);
                }
                if leader.is_some() && question.hints <= MAX_HINTS {
                    return self.ask(question, leader);
                }
                question.due_ms = question.deadline_ms.min(self.shell.now_ms() + PAUSE_MS);
                self.asking.insert(question);
            }
        }
    }

    /// Logs that a response did not match its request, at most once per [`REPORT_EVERY_MS`].
    fn report_mismatch(&mut self, from: NodeId) {
        let now_ms = self.shell.now_ms();
        if now_ms >= self.asking.report_ms {
            self.asking.report_ms = now_ms + REPORT_EVERY_MS;
            self.shell.fault(format!(
                "node {from} sent a response that does not match its request; ignoring it and \
                 retrying. This is a bug: please report it with that node's version"
            ));
        }
    }

    /// Schedules a retry, preferably on another node, for a request that the transport could not
    /// send.
    pub(super) fn on_unasked(&mut self, to: NodeId, number: u64) {
        if let Some(mut question) = self.asking.remove(number) {
            question.asked = None;
            question.avoided = Some(to);
            question.due_ms = question.deadline_ms.min(self.shell.now_ms() + PAUSE_MS);
            self.asking.insert(question);
        }
    }

    /// Retries the requests that are in flight to a failed node on other nodes.
    pub(super) fn ask_elsewhere(&mut self, node: NodeId) {
        for number in self.asking.asked_of(node) {
            if let Some(mut question) = self.asking.remove(number) {
                question.lose();
                self.ask(question, None);
            }
        }
    }

    /// Retries all pending requests, once the groups have been bootstrapped or reloaded.
    pub(super) fn ask_all(&mut self) {
        let all = self.asking.questions.iter();
        for number in sorted(all.map(|(number, _)| *number)) {
            if let Some(mut question) = self.asking.remove(number) {
                question.lose();
                question.avoided = None;
                self.ask(question, None);
            }
        }
    }

    /// Retries or fails the requests whose timers have expired.
    pub(super) fn attend(&mut self) {
        let now_ms = self.shell.now_ms();
        for number in self.asking.due(now_ms) {
            let Some(mut question) = self.asking.remove(number) else {
                continue;
            };
            if question.deadline_ms <= now_ms {
                self.give_up(question);
                continue;
            }
            question.hints = 0;
            if question.asked.is_none() {
                self.ask(question, None);
                continue;
            }
            // The attempt timed out, so the group may need an election.
            let partition = question.request.partition;
            self.wake(partition);
            question.patience_ms *= 2;
            // If this node has left the group, its member has discarded the request, which must be
            // resent.
            if question.asked == Some(self.shell.me.node) && self.is_member(partition) {
                self.look_around(number, question);
                continue;
            }
            question.lose();
            self.ask(question, None);
        }
    }

    /// Handles the timeout of an attempt on the local member. If the request is only waiting for a
    /// leader, relays it through another member, which may reach a leader that this node cannot.
    fn look_around(&mut self, number: u64, mut question: Asked) {
        let me = self.shell.me.node;
        let asker = Asker { node: me, question: number };
        let down = self.shell.down.clone();
        let group = self.groups.get_mut(&question.request.partition);
        let other = group.and_then(|group| {
            let other = group.nodes().find(|node| *node != me && !down.contains(node));
            other.filter(|_| question.may_relay() && !group.leads && group.unpark(asker).is_some())
        });
        if other.is_some() {
            return self.put_to(question, other, true);
        }
        question.due_ms = question.deadline_ms.min(self.shell.now_ms() + question.patience_ms);
        self.asking.keep(number, question);
    }

    /// Wakes all members of a group, so that they elect a leader if there is none.
    fn wake(&mut self, partition: Partition) {
        let group = self.group(partition);
        let members: Vec<NodeId> = match group {
            Some(group) => group.nodes().collect(),
            None => self.candidates(partition),
        };
        for node in members {
            self.shell.call(node, partition, Call::Wake);
        }
    }

    /// Fails a request whose client deadline has passed.
    fn give_up(&mut self, mut question: Asked) {
        question.lose();
        let response = match self.not_ready() {
            Some(refusal) => refusal,
            None => Refusal::QuorumUnmet { may_be_done: question.may_be_done },
        };
        self.finish(question, Response::Refused(response));
    }

    fn finish(&mut self, question: Asked, mut response: Response) {
        self.asking.bytes -= size_bytes(&question.request);
        if question.may_be_done
            && let Response::Refused(refusal) = &mut response
            && matches!(
                refusal,
                Refusal::Overloaded
                    | Refusal::NotReady(_)
                    | Refusal::QuorumUnmet { .. }
                    | Refusal::Storage(_)
                    | Refusal::Failed(_)
                    | Refusal::Quarantined(_)
                    | Refusal::Busy
            )
        {
            // These errors promise that nothing was written, which is known only for the last
            // attempt.
            *refusal = Refusal::QuorumUnmet { may_be_done: true };
        }
        self.answer(question.origin, response);
    }

    fn answer(&mut self, origin: Origin, response: Response) {
        match origin {
            Origin::Client(request) => {
                let respond = Effect::Respond { request, response };
                self.shell.effects.push(respond);
            }
            Origin::Node(asker) => self.shell.respond(asker, response),
            // Queue these responses, because their handlers may send further requests immediately.
            Origin::Errand(_) | Origin::Coordinator(..) => self.shell.told.push((origin, response)),
        }
    }
}
