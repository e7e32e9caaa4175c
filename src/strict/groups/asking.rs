//! What the node that got a client's request does until it has an answer.
//!
//! It asks the leader that it believes in. If that one leads no more, is silent or goes down, it
//! asks the next one, always under the request's name, until the client's time is over.
//!
//! Promises: each client gets one response. Only the answer to the last question counts: an earlier
//! refusal says nothing about what a later one does. Nothing is called undone that may be under
//! way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::id::{NodeId, Partition};
use super::super::pending::Pending;
use super::super::request::{Ask, Refusal, Request, Response};
use super::super::transactions::coordinator::Question;
use super::shell::{Asker, Served, size_bytes};
use super::{Call, Effect, Groups, Reply};

/// How long a node waits for an answer before it has the members look for a leader and asks another
/// one, in milliseconds: as long as an election takes to begin. It doubles with each attempt.
const PATIENCE_MS: u64 = 500;
/// The pause before a node asks again when nobody knows the leader, in milliseconds.
const PAUSE_MS: u64 = 20;
/// How often a node follows hints at once. More of them mean that members send it around in
/// circles, as they do until they have heard of a new leader.
const MAX_HINTS: u32 = 3;
/// How many bytes of requests clients may have waiting at this node. It refuses more at once, but
/// an idle node takes a request of any size.
const MAX_BYTES: usize = 256 << 20;

/// The least time between two log lines about mismatched responses, in milliseconds. A faulty peer
/// causes one with every retry.
const REPORT_EVERY_MS: u64 = 10_000;

/// Who waits for an answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    Client(u64),
    /// A node that does not reach the leader itself.
    Node(Asker),
    /// A group of this node that asks another one, by the number of the job.
    Errand(u64),
    /// A coordinator of this node, by its number.
    Coordinator(u64, Question),
}

/// A request that needs an answer of its group's leader.
#[derive(Debug)]
struct Asked {
    origin: Origin,
    request: Arc<Request>,
    deadline_ms: u64,
    /// When it needs attention.
    due_ms: u64,
    patience_ms: u64,
    asked: Option<NodeId>,
    /// Who was asked in vain.
    avoided: Option<NodeId>,
    /// Who said that it does not know the group.
    strangers: Vec<NodeId>,
    /// Whether it was asked to ask the leader.
    relays: bool,
    /// How many hints it followed since it last waited.
    hints: u32,
    /// Whether an earlier attempt may still be carried out, or was.
    may_be_done: bool,
}

/// The clients' requests that this node has in hand.
#[derive(Debug)]
pub(super) struct Asking {
    /// By the number of the last question that was asked for each.
    questions: Pending<u64, Asked>,
    /// None of them needs attention before this time.
    due_ms: u64,
    last: u64,
    bytes: usize,
    /// Who led the groups of which this node is no member; of the others, who asked the leader for
    /// this node.
    leaders: BTreeMap<Partition, NodeId>,
    /// When the next mismatched response may be logged.
    report_ms: u64,
}

impl Asking {
    /// `first` is the number of the first question: one that an earlier life of this process did
    /// not use.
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

    /// Keeps a request under a new number, so that no reply to an earlier question counts.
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

    /// The questions that need attention now, the most urgent ones first.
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

    /// The questions that were put to this node.
    fn asked_of(&self, node: NodeId) -> Vec<u64> {
        let asked = |question: &Asked| question.asked == Some(node);
        let all = self.questions.iter();
        let asked = all.filter(|(_, question)| asked(question));
        sorted(asked.map(|(number, _)| *number))
    }
}

/// Numbers of questions in their order, whatever the order in which they are kept.
fn sorted(numbers: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut numbers: Vec<u64> = numbers.collect();
    numbers.sort_unstable();
    numbers
}

impl Asked {
    fn is_read(&self) -> bool {
        self.request.ask.is_read()
    }

    /// Whether another node may be asked to ask the leader. Only a client's first node does that, so
    /// that nobody is sent in circles.
    fn may_relay(&self) -> bool {
        !matches!(self.origin, Origin::Node(_)) && self.request.ask != Ask::GetStale
    }

    /// Whoever was asked is silent: the request may be under way there.
    fn lose(&mut self) {
        self.avoided = self.asked.take();
        self.may_be_done |= self.avoided.is_some() && !self.is_read();
    }
}

impl Groups {
    /// The node that leads a partition, as far as this one knows.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        let group = self.groups.get(&partition);
        let leader = group.and_then(|group| group.raft.leader());
        let leader = leader.map(|leader| leader.node);
        leader.or_else(|| self.asking.leaders.get(&partition).copied())
    }

    /// A client asks something of this node.
    pub(super) fn on_client(&mut self, client: u64, request: Arc<Request>, timeout_ms: u64) {
        if self.shell.founding == 0 {
            // Somebody waits for the groups to begin.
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

    /// Asks whoever should know: the one that a hint names, or else the likeliest.
    fn ask(&mut self, question: Asked, hint: Option<NodeId>) {
        let to = hint.or_else(|| self.likeliest(&question));
        let relay = self.relay_for(&question).filter(|_| to == Some(self.shell.me.node));
        match relay {
            Some(relay) => self.put_to(question, Some(relay), true),
            None => self.put_to(question, to, false),
        }
    }

    /// The member that lately reached the leader while this one knew none, and still knows none.
    fn relay_for(&self, question: &Asked) -> Option<NodeId> {
        let partition = question.request.partition;
        let relay = *self.asking.leaders.get(&partition)?;
        let group = self.groups.get(&partition)?;
        let is_fit = question.avoided != Some(relay) && !self.shell.down.contains(&relay);
        let is_needed = group.raft.leader().is_none() && question.may_relay();
        (is_fit && is_needed).then_some(relay)
    }

    /// Puts a question to a node. `relays`: it shall ask the leader if it does not lead itself.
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
        // Whoever is asked gives up before this node does, so that its reason arrives in time.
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

    /// The member that most likely leads the group of a request, or has its state at hand.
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
            // Without a leader that answers, this node waits at home for the next one.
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

    /// A question of this node is answered.
    pub(super) fn on_reply(&mut self, from: NodeId, number: u64, reply: Reply) {
        let Some(mut question) = self.asking.remove(number) else {
            // This node has asked somebody else since then, or the client's time is over.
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
                    // When all of them said so, they are asked anew: members come and go.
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

    /// A question never left this node: the same is asked again, of another one if there is one.
    pub(super) fn on_unasked(&mut self, to: NodeId, number: u64) {
        if let Some(mut question) = self.asking.remove(number) {
            question.asked = None;
            question.avoided = Some(to);
            question.due_ms = question.deadline_ms.min(self.shell.now_ms() + PAUSE_MS);
            self.asking.insert(question);
        }
    }

    /// A node went down: what it was asked is asked elsewhere.
    pub(super) fn ask_elsewhere(&mut self, node: NodeId) {
        for number in self.asking.asked_of(node) {
            if let Some(mut question) = self.asking.remove(number) {
                question.lose();
                self.ask(question, None);
            }
        }
    }

    /// Groups exist now: what waited for them is asked.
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

    /// Looks after the requests that have waited for long enough.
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
            // Nobody answered for as long as an election takes to begin.
            let partition = question.request.partition;
            self.wake(partition);
            question.patience_ms *= 2;
            // A node that has let go of the group has dropped what its member had in hand.
            if question.asked == Some(self.shell.me.node) && self.is_member(partition) {
                self.look_around(number, question);
                continue;
            }
            question.lose();
            self.ask(question, None);
        }
    }

    /// This node's own member has had a request for a while. If it only waits for a leader, another
    /// member may know one that this node does not hear.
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

    /// Has all members of a group see to it that there is a leader.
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

    /// The client's time is over.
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
            // These say that nothing was done, and that is true of the last attempt alone.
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
            // These may ask more at once.
            Origin::Errand(_) | Origin::Coordinator(..) => self.shell.told.push((origin, response)),
        }
    }
}
