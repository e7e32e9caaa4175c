//! Handling of client requests on a group member.
//!
//! For a write, the leader reads the item and the deduplication record from the store, without
//! locking. It then merges in the in-flight writes, evaluates the request and proposes the result
//! in a single step, so no other write can intervene. A read fetches the committed state
//! concurrently with its ReadIndex round.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::entry::{Answer, Command, Index, Write};
use super::super::id::NodeId;
use super::super::judge::{self, Outcome, Present, REMEMBERED_US, Ran};
use super::super::request::{Ask, Item, Name, Refusal, Response, Version};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{StrictReply, StrictRequest};
use super::super::transactions::Step;
use super::super::transactions::claim::{Claim, is_claimed};
use super::group::{Group, give};
use super::operating::Matter;
use super::polls::Read;
use super::shell::{Asker, Job, Served, Shell};
use super::waits::{Ready, Round};
use super::{Call, Reply};

/// How often a group with write traffic expires old deduplication records, in microseconds. Rare
/// enough that the entries are negligible, and frequent enough that each removes few records.
pub(super) const FORGET_EVERY_US: u64 = 60 * 1_000_000;

/// How many parked requests a leader resumes at a time as backpressure eases.
const GO_ON_WITH: usize = 32;

impl Group {
    /// Handles a request, and executes the resulting Raft actions.
    pub fn serve(&mut self, shell: &mut Shell, served: Served) {
        self.used_ms = shell.now_ms();
        self.take(shell, served);
        self.carry_out(shell);
    }

    /// Dispatches a request by its kind. The caller must execute the resulting Raft actions.
    pub(super) fn take(&mut self, shell: &mut Shell, served: Served) {
        if !self.leads || !self.raft.serves() {
            return self.send_on(shell, served);
        }
        if self.is_too_late(&served) {
            return refuse(shell, &served, Refusal::TableGone);
        }
        match &served.request.ask {
            Ask::Drop => return self.drop_table(shell, served),
            Ask::Get => return self.get(shell, served),
            Ask::Step(step) if **step == Step::Look => return self.get(shell, served),
            Ask::Transact(_) => return self.gather(shell, served),
            Ask::List(_) => return self.list(shell, served, BTreeSet::new()),
            Ask::Follow(_) => return self.tell_changes(shell, served),
            Ask::History(..) => return self.tell_history(shell, served),
            _ => {}
        }
        let Some(served) = self.do_chore(shell, served) else {
            return;
        };
        let request = &served.request;
        let name = request.attempt.name;
        if self.overlay.answer(&request.key, name).is_some() {
            return self.decide(shell, Matter::alone(served, None), None);
        }
        if let Some(error) = self.trouble() {
            return refuse(shell, &served, Refusal::Storage(error));
        }
        let read =
            StrictRequest::Read { group: self.id, key: request.key.clone(), name: Some(name) };
        let reign = self.reign;
        let number = shell.store(read, Job::Judge { reign, served });
        self.overlay.begin_read(number);
    }

    /// Redirects a request to the leader, or parks it until a leader can serve it.
    fn send_on(&mut self, shell: &mut Shell, served: Served) {
        let leader = self.raft.leader().map(|leader| leader.node);
        match leader {
            Some(node) if node == shell.me.node => {}
            Some(node) if !shell.down.contains(&node) => {
                let reply = Reply::Elsewhere { leader, may_be_done: false };
                return shell.reply(served.asker, reply);
            }
            // The first parked request has already triggered an election.
            _ if !self.parked.is_empty() => {}
            Some(node) => self.raft.suspect(shell.now_ms(), node, &mut self.deeds),
            None => self.elect(shell),
        }
        self.park(shell, served);
    }

    pub(super) fn park(&mut self, shell: &mut Shell, served: Served) {
        shell.deadlines.insert((served.deadline_ms, self.id));
        self.parked.push(served);
    }

    /// Removes a parked request. Returns `None` if the request is not parked, for example because
    /// it is being processed.
    pub fn unpark(&mut self, asker: Asker) -> Option<Served> {
        let place = self.parked.iter().position(|served| served.asker == asker)?;
        Some(self.parked.swap_remove(place))
    }

    /// Asks the preferred leader to campaign, or campaigns locally if that is this node or it is
    /// down.
    pub(super) fn elect(&mut self, shell: &mut Shell) {
        let first: Option<NodeId> = self.raft.members().voters.first().map(|first| first.node);
        match first.filter(|first| *first != shell.me.node && !shell.down.contains(first)) {
            Some(first) => shell.call(first, self.id, Call::Lead),
            None => self.raft.campaign(shell.now_ms(), &mut self.deeds),
        }
    }

    /// Dispatches all requests that were waiting for a leader.
    pub fn serve_parked(&mut self, shell: &mut Shell) {
        for served in std::mem::take(&mut self.parked) {
            self.take(shell, served);
        }
    }

    /// Resumes requests parked by backpressure, after entries were committed or applied.
    pub fn go_on(&mut self, shell: &mut Shell) {
        if !self.leads || self.parked.is_empty() || self.overlay.is_full() {
            return;
        }
        // Resume in batches, because each request needs another store read.
        let is_idle = self.proposed <= self.committed;
        let how_many = if is_idle { usize::MAX } else { GO_ON_WITH };
        let rest = self.parked.split_off(how_many.min(self.parked.len()));
        for served in std::mem::replace(&mut self.parked, rest) {
            self.take(shell, served);
        }
    }

    /// Rejects the parked requests whose deadline has passed.
    pub fn give_up(&mut self, shell: &mut Shell) {
        let now_ms = shell.now_ms();
        for served in self.parked.extract_if(.., |served| served.deadline_ms <= now_ms) {
            self.vain_ms = Some(now_ms);
            shell.reply(served.asker, Reply::NoLeader);
        }
    }

    fn get(&mut self, shell: &mut Shell, served: Served) {
        let is_polled = self.vouched(shell).is_some();
        let round = (!is_polled).then(|| self.waits.next_round());
        if let Some((_, item)) = self.overlay.item(&served.request.key, self.committed) {
            return self.show(shell, served, round, item);
        }
        let read =
            StrictRequest::Read { group: self.id, key: served.request.key.clone(), name: None };
        let job = Job::Get { reign: self.reign, round, served };
        let number = shell.store(read, job);
        self.overlay.begin_read(number);
    }

    /// Completes a read of the committed item, handling write intents and expiry first.
    fn show(
        &mut self,
        shell: &mut Shell,
        served: Served,
        round: Option<Round>,
        item: Option<Item>,
    ) {
        if let Some(claim) = item.as_ref().and_then(Claim::of) {
            return self.see(shell, served, round, claim);
        }
        if self.is_over(shell, item.as_ref()) {
            return self.decide(shell, Matter::alone(served, item), None);
        }
        let at = match served.request.ask {
            // Only read-only transactions need the group version.
            Ask::Get => Version(0),
            _ => self.overlay.version(self.committed),
        };
        self.show_now(shell, served, round, (item, at));
    }

    /// Queues the response to a read until leadership is confirmed. The item was current at
    /// `group_version`.
    pub(super) fn show_now(
        &mut self,
        shell: &mut Shell,
        served: Served,
        round: Option<Round>,
        (item, at): (Option<Item>, Version),
    ) {
        let item = item.map(|item| Item { state: None, ..item });
        let ready = Ready {
            asker: served.asker,
            response: match served.request.ask {
                Ask::Get => Response::Item(item),
                _ => Response::Seen { item, at },
            },
            is_logged: false,
        };
        match round.ok_or_else(|| self.vouched(shell)) {
            Ok(round) => self.show_after(shell, round, ready),
            Err(None) => self.show_after_next(shell, ready),
            Err(Some(voucher)) => {
                shell.polls.add(Read { group: self.id, reign: self.reign, voucher, ready })
            }
        }
    }

    fn show_after(&mut self, shell: &mut Shell, round: Round, ready: Ready) {
        let mut given = Vec::new();
        self.waits.add(0, round, ready, &mut given);
        give(shell, given);
    }

    pub(super) fn show_after_next(&mut self, shell: &mut Shell, ready: Ready) {
        let round = self.waits.next_round();
        self.show_after(shell, round, ready);
    }

    /// Handles the store's reply for a client read.
    pub fn on_got(
        &mut self,
        shell: &mut Shell,
        job: u64,
        (reign, round, served): (u64, Option<Round>, Served),
        reply: Result<StrictReply, String>,
    ) {
        match reply {
            _ if reign != self.reign => self.take(shell, served),
            Err(error) => refuse(shell, &served, Refusal::Storage(error)),
            Ok(reply) => {
                let newer = self.overlay.item(&served.request.key, self.committed);
                let item = newer.map_or_else(|| reply.into_item().0, |(_, item)| item);
                self.show(shell, served, round, item);
            }
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    /// Evaluates a write once the store has returned its item and deduplication record.
    pub fn on_read(
        &mut self,
        shell: &mut Shell,
        job: u64,
        (reign, served): (u64, Served),
        reply: Result<StrictReply, String>,
    ) {
        match reply {
            _ if served.deadline_ms <= shell.now_ms() => {}
            _ if reign != self.reign || !self.raft.serves() => self.take(shell, served),
            Err(error) => refuse(shell, &served, Refusal::Storage(error)),
            Ok(reply) => {
                let (stored, answer) = reply.into_item();
                let matter = Matter { served, stored, answer, read: job };
                self.decide(shell, matter, None);
                return self.carry_out(shell);
            }
        }
        self.overlay.end_read(job);
        self.carry_out(shell);
    }

    /// Evaluates a request, and releases its store read unless it must wait for a module.
    /// `module_run` is the module's result, if available.
    pub(super) fn decide(&mut self, shell: &mut Shell, matter: Matter, ran: Option<&Ran>) {
        let read = matter.read;
        if !self.goes_on(shell, matter, ran) {
            self.overlay.end_read(read);
        }
    }

    /// Evaluates a request and acts on the result. Returns true if the request is now waiting for
    /// the table's module.
    fn goes_on(&mut self, shell: &mut Shell, mut matter: Matter, ran: Option<&Ran>) -> bool {
        if self.is_too_late(&matter.served) {
            refuse(shell, &matter.served, Refusal::TableGone);
            return false;
        }
        if !self.adopt(shell, matter.served.request.key.table()) {
            self.park(shell, matter.served);
            return false;
        }
        let is_silent = self.is_silent(shell, &matter.served.request.ask);
        loop {
            let request = &matter.served.request;
            let left = self.overlay.item(&request.key, Index::MAX);
            let (looked_at, newest) = match &left {
                Some((index, item)) => (*index, item.as_ref()),
                None => (0, matter.stored.as_ref()),
            };
            let (answered_at, answer) = self.first_answer(shell, &matter);
            let forgets = broken(Variant::ForgottenAlone);
            let present = Present {
                is_over: self.is_over(shell, newest),
                item: newest,
                answer,
                forgotten_us: if forgets { 0 } else { self.forgetting_us },
                now_us: shell.time_us,
                next: self.next_version(),
                ran,
                is_silent,
            };
            match judge::judge(request, &present) {
                Outcome::Ended => {
                    if !self.log_end(shell, &request.key, newest) {
                        break;
                    }
                }
                Outcome::Behind(version) => {
                    if !self.raise(shell, version) {
                        break;
                    }
                }
                Outcome::Run => {
                    let item = newest.cloned();
                    self.operate(shell, matter, item.as_ref());
                    return true;
                }
                Outcome::Log { write, present } => {
                    if !self.log(shell, &matter.served, (write, newest), present) {
                        break;
                    }
                    return false;
                }
                Outcome::Told(response) => {
                    let looked_at = looked_at.max(answered_at);
                    self.tell(shell, matter.served.asker, looked_at, response);
                    return false;
                }
                obstacle => match self.clear_way(shell, matter.served, obstacle) {
                    Some(served) => matter.served = served,
                    None => return false,
                },
            }
        }
        // A proposal was rejected because of backpressure.
        self.park(shell, matter.served);
        false
    }

    /// Returns the request's deduplication record, if any, with its log index if it comes from the
    /// overlay and 0 otherwise.
    fn first_answer<'a>(
        &'a self,
        shell: &Shell,
        matter: &'a Matter,
    ) -> (Index, Option<&'a Answer>) {
        let request = &matter.served.request;
        let (index, answer) = match self.overlay.answer(&request.key, request.attempt.name) {
            Some((index, answer)) => (index, Some(answer)),
            None => (0, matter.answer.as_ref()),
        };
        let is_anew = request.attempt.is_first && broken(Variant::FirstJudgedAnew);
        let is_forgotten = |answer: &Answer| {
            broken(Variant::ForgottenAlone) && answer.sent_us < shell.time_us - REMEMBERED_US
        };
        (index, answer.filter(|it| !is_anew && !is_forgotten(it)))
    }

    /// Queues a response without a log entry. It is sent once `observed_index` is committed and
    /// ReadIndex has confirmed leadership.
    pub(super) fn tell(
        &mut self,
        shell: &mut Shell,
        asker: Asker,
        looked_at: Index,
        response: Response,
    ) {
        let mut round = self.waits.next_round();
        if broken(Variant::RefusalUnconfirmed) {
            round = 0;
        }
        // This rejection may depend on an uncommitted deduplication horizon, which only this leader
        // can have proposed.
        let index = match response {
            Response::Refused(Refusal::OutcomeForgotten) => self.proposed,
            _ => looked_at,
        };
        let ready = Ready { asker, response, is_logged: false };
        let mut given = Vec::new();
        self.waits.add(index, round, ready, &mut given);
        give(shell, given);
    }

    /// Proposes a request's write, and queues the response until it is committed. Returns false
    /// under backpressure.
    fn log(
        &mut self,
        shell: &mut Shell,
        served: &Served,
        (write, before): (Write, Option<&Item>),
        present: Option<Item>,
    ) -> bool {
        let (asker, verdict) = (served.asker, write.answer.verdict.clone());
        let rows = match self.rows(shell, &served.request.ask, &write, before) {
            Ok(rows) => rows,
            Err(refusal) => {
                self.tell(shell, asker, self.proposed, Response::Refused(refusal));
                return true;
            }
        };
        let Some(index) = self.propose(shell, write, rows) else {
            return false;
        };
        let ready =
            Ready { asker, response: Response::Written { verdict, present }, is_logged: true };
        let mut given = Vec::new();
        let needed = if broken(Variant::AnsweredUncommitted) { 0 } else { index };
        self.waits.add(needed, 0, ready, &mut given);
        give(shell, given);
        self.forget_old(shell);
        true
    }

    /// Returns true if the item exists and its TTL has expired.
    pub(super) fn is_over(&self, shell: &Shell, item: Option<&Item>) -> bool {
        item.is_some_and(|item| {
            let is_over = (self.steady).is_over(item, shell.now_ms(), shell.time_us);
            // An item with a write intent does not expire.
            is_over && !is_claimed(item)
        })
    }

    /// Proposes a command, and adds its writes to the overlay. Returns its index, or `None` under
    /// backpressure.
    pub(super) fn propose_all(
        &mut self,
        shell: &Shell,
        command: Command,
        writes: &[Arc<Write>],
    ) -> Option<Index> {
        if self.overlay.is_full() {
            return None;
        }
        let now_ms = shell.now_ms();
        let first = self.next_version();
        let index = self.raft.propose(now_ms, command, &mut self.deeds)?;
        self.proposed = index;
        for (write, version) in writes.iter().zip((first.0..).map(Version)) {
            if let Some(ends_us) = write.change.ends_us() {
                let times_us = (write.at_us, ends_us);
                self.steady.note(now_ms, version, times_us);
            }
            self.parked.extend(self.claims.on_write(&write.key));
        }
        self.overlay.propose(index, writes);
        Some(index)
    }

    /// Proposes to raise the group's versions past `above`, and at least to the current time, so
    /// that another bump is rarely needed. Returns false under backpressure.
    fn raise(&mut self, shell: &Shell, above: Version) -> bool {
        let reached = shell.time_us.max(above.0);
        let offset = reached.saturating_sub(self.raft.next_index());
        let command = Command::Raise { offset };
        let proposed = self.raft.propose(shell.now_ms(), command, &mut self.deeds);
        let Some(index) = proposed else {
            return false;
        };
        self.proposed = index;
        self.overlay.raise(index, offset);
        true
    }

    /// Proposes to expire deduplication records past their retention, at most once per
    /// [`DEDUP_EXPIRY_INTERVAL_US`].
    pub(super) fn forget_old(&mut self, shell: &Shell) {
        // Add a margin for clock skew, so that no record expires early by another leader's clock.
        let before_us = (shell.time_us).saturating_sub(REMEMBERED_US + FORGET_EVERY_US);
        if before_us >= self.forgetting_us.saturating_add(FORGET_EVERY_US) {
            self.forget(shell.now_ms(), before_us);
        }
    }

    /// Proposes to expire the deduplication records of requests first sent before this time.
    pub(super) fn forget(&mut self, now_ms: u64, before_us: u64) {
        let command = Command::Forget { before_us };
        let proposed = self.raft.propose(now_ms, command, &mut self.deeds);
        if let Some(index) = proposed {
            self.proposed = index;
            self.forgetting_us = before_us;
        }
    }
}

/// Generates a request id. It starts with a timestamp, so that stores insert it in append order.
pub(super) fn drawn(shell: &mut Shell) -> Name {
    let time = u128::from(shell.time_us) << 64;
    Name((time | u128::from((shell.dice)())).to_be_bytes())
}

pub(super) fn refuse(shell: &mut Shell, served: &Served, refusal: Refusal) {
    shell.respond(served.asker, Response::Refused(refusal));
}
