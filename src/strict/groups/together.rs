//! Single-group transactions, which commit in one log entry without write intents.
//!
//! The leader reads all items, evaluates all parts in one step, and proposes the result as one
//! entry.
//!
//! Guarantees: each write uses the request id that its write intent would have. A coordinator can
//! therefore safely fall back to intents if the outcome is unknown or one entry is not enough.

use std::sync::Arc;

use super::super::entry::{Answer, Change, Command, Index, Write};
use super::super::judge::{self, Outcome, Present, known};
use super::super::request::{
    Ask, Attempt, Item, Name, Refusal, Request, Response, Verdict, Version,
};
use super::super::storage::{StrictReply, StrictRequest};
use super::super::transactions::claim::is_claimed;
use super::super::transactions::{Part, Transaction, Try};
use super::group::{Group, give};
use super::serving::refuse;
use super::shell::{Job, Served, Shell};
use super::waits::Ready;

/// The size limit of the values in one log entry, which must fit into a network frame. Checked
/// after evaluation, since a small update can produce a large item.
const MAX_ENTRY_BYTES: usize = 16 << 20;

/// A single-group transaction whose items are being read from the store.
#[derive(Debug)]
pub(super) struct Gathering {
    reign: u64,
    served: Served,
    /// The stored item and deduplication record for each part.
    stored: Vec<(Option<Item>, Option<Answer>)>,
    /// The job ids of the store reads. The overlay retains later writes until all are released.
    reads: Vec<u64>,
    left: usize,
    error: Option<String>,
}

/// The writes and responses that result from evaluating a single-group transaction.
#[derive(Default)]
struct Judged {
    writes: Vec<Arc<Write>>,
    answers: Vec<Option<Response>>,
    is_refused: bool,
    looked_at: Index,
}

fn transaction(served: &Served) -> Option<&Transaction> {
    match &served.request.ask {
        Ask::Transact(transaction) => Some(transaction),
        _ => None,
    }
}

impl Group {
    /// Starts the store reads for all items of a single-group transaction.
    pub(super) fn gather(&mut self, shell: &mut Shell, served: Served) {
        let Some(transaction) = transaction(&served) else {
            return;
        };
        let of = Try::of(&served.request);
        let items = transaction.parts.iter().enumerate();
        let items = items.map(|(place, part)| (part.key.clone(), of.claim(place)));
        // Also read the transaction record, because a client retry may already have been rejected.
        let home = (of.digest != 0).then(|| (of.home_key(), of.name));
        let items: Vec<_> = items.chain(home).collect();
        let number = shell.last_job() + 1;
        let mut reads = Vec::with_capacity(items.len());
        for (place, (key, name)) in items.into_iter().enumerate() {
            let read = StrictRequest::Read { group: self.id, key, name: Some(name) };
            let job = Job::Part { group: self.id, transaction: number, place };
            let job = shell.store(read, job);
            self.overlay.begin_read(job);
            reads.push(job);
        }
        let gathering = Gathering {
            reign: self.reign,
            served,
            stored: vec![(None, None); reads.len()],
            left: reads.len(),
            reads,
            error: None,
        };
        self.gathering.insert(number, gathering);
    }

    /// Records one item read from the store, and evaluates the transaction after the last one.
    pub fn on_part(
        &mut self,
        shell: &mut Shell,
        (number, place): (u64, usize),
        reply: Result<StrictReply, String>,
    ) {
        let Some(gathering) = self.gathering.get_mut(&number) else {
            return;
        };
        match reply {
            Ok(reply) => gathering.stored[place] = reply.into_item(),
            Err(error) => gathering.error = Some(error),
        }
        gathering.left -= 1;
        if gathering.left > 0 {
            return;
        }
        let Some(gathering) = self.gathering.remove(&number) else {
            return;
        };
        let reads = gathering.reads.clone();
        self.decide_all(shell, gathering);
        reads.into_iter().for_each(|read| self.overlay.end_read(read));
        self.carry_out(shell);
    }

    fn decide_all(&mut self, shell: &mut Shell, gathering: Gathering) {
        let served = gathering.served;
        if served.deadline_ms <= shell.now_ms() {
            return;
        }
        if gathering.reign != self.reign || !self.raft.serves() {
            return self.take(shell, served);
        }
        if let Some(error) = gathering.error.or_else(|| self.trouble()) {
            return refuse(shell, &served, Refusal::Storage(error));
        }
        let Some(transaction) = transaction(&served) else {
            return;
        };
        let is_picture = transaction.is_picture();
        let mut tables = transaction.parts.iter().map(|part| part.key.table());
        if !is_picture && !tables.all(|table| self.adopt(shell, table)) {
            return self.park(shell, served);
        }
        let judged = match is_picture {
            true => self.seen_together(shell, transaction, &gathering.stored),
            false => self.judged_together(shell, &served.request, transaction, &gathering.stored),
        };
        let Judged { writes, answers, is_refused, looked_at } = match judged {
            Ok(judged) => judged,
            Err(refusal) => return refuse(shell, &served, refusal),
        };
        let response = Response::Transacted { is_done: !is_refused, answers };
        if is_refused || is_picture {
            return self.tell(shell, served.asker, looked_at, response);
        }
        let command = Command::Together(writes.clone());
        let Some(index) = self.propose_all(shell, command, &writes) else {
            return self.park(shell, served);
        };
        let ready = Ready { asker: served.asker, response, is_logged: true };
        let mut given = Vec::new();
        self.waits.add(index, 0, ready, &mut given);
        give(shell, given);
        self.forget_old(shell);
    }

    /// Reads the committed items of a read-only transaction. Reports a conflict if one has a write
    /// intent or has expired, so that the coordinator uses the multi-step protocol.
    fn seen_together(
        &self,
        shell: &Shell,
        transaction: &Transaction,
        stored: &[(Option<Item>, Option<Answer>)],
    ) -> Result<Judged, Refusal> {
        let items = transaction.parts.iter().zip(stored);
        let items = items.map(|(part, (stored, _))| {
            let newer = self.overlay.item(&part.key, self.committed);
            let item = newer.map_or_else(|| stored.clone(), |(_, item)| item);
            if item.as_ref().is_some_and(is_claimed) || self.is_over(shell, item.as_ref()) {
                return Err(Refusal::Busy);
            }
            let item = item.map(|item| Item { state: None, ..item });
            Ok(Some(Response::Item(item)))
        });
        Ok(Judged {
            writes: Vec::new(),
            answers: items.collect::<Result<_, _>>()?,
            is_refused: false,
            looked_at: 0,
        })
    }

    /// Evaluates all parts against the latest state. Reports a conflict if one log entry cannot
    /// handle the transaction, so that the coordinator falls back to write intents.
    fn judged_together(
        &self,
        shell: &Shell,
        request: &Request,
        transaction: &Transaction,
        stored: &[(Option<Item>, Option<Answer>)],
    ) -> Result<Judged, Refusal> {
        let of = Try::of(request);
        let newest = self.overlay.item(&of.home_key(), Index::MAX);
        let home = stored.get(transaction.parts.len());
        if newest.is_some() || home.is_some_and(|(home, _)| home.is_some()) {
            return Err(Refusal::Busy);
        }
        let mut next = self.next_version();
        let mut judged = Judged::default();
        let mut met = Vec::new();
        for (place, (part, (stored, answer))) in transaction.parts.iter().zip(stored).enumerate() {
            let newest = self.overlay.item(&part.key, Index::MAX);
            let (index, item) = newest.unwrap_or_else(|| (0, stored.clone()));
            judged.looked_at = judged.looked_at.max(index);
            let name = of.claim(place);
            if answer.is_some() || self.overlay.answer(&part.key, name).is_some() {
                return Err(Refusal::Busy);
            }
            let present = Present {
                item: item.as_ref(),
                is_over: self.is_over(shell, item.as_ref()),
                answer: None,
                forgotten_us: self.forgetting_us,
                now_us: shell.time_us,
                next,
                ran: None,
                is_silent: false,
            };
            let alone = alone(request, part, name);
            if known(&alone.attempt, &present).is_some() {
                return Err(Refusal::OutcomeForgotten);
            }
            let (write, response) = match judge::judge(&alone, &present) {
                Outcome::Log { write, present } => {
                    let verdict = write.answer.verdict.clone();
                    (Some(write), Response::Written { verdict, present })
                }
                Outcome::Told(response) => (None, response),
                _ => return Err(Refusal::Busy),
            };
            let Response::Written { verdict, .. } = &response else {
                return Err(Refusal::Busy);
            };
            judged.is_refused |= verdict.is_refusal();
            let write = write.unwrap_or_else(|| kept(&alone, verdict.clone(), shell.time_us));
            judged.writes.push(Arc::new(write));
            judged.answers.push(Some(response));
            next = Version(next.0 + 1);
            met.push(item);
        }
        if judged.is_refused {
            return Ok(judged.with_refusals_alone());
        }
        let rows = self.rows_of_all(shell, of.name, &judged.writes, &met);
        judged.writes.extend(rows.ok_or(Refusal::Busy)?);
        let bytes = judged.writes.iter().map(|write| write.change.value_bytes());
        match bytes.sum() {
            0..=MAX_ENTRY_BYTES => Ok(judged),
            _ => Err(Refusal::Busy),
        }
    }
}

impl Judged {
    /// Clears the responses of the parts that would have succeeded.
    fn with_refusals_alone(mut self) -> Self {
        for (answer, write) in self.answers.iter_mut().zip(&self.writes) {
            answer.take_if(|_| !write.answer.verdict.is_refusal());
        }
        self
    }
}

/// Converts one part of a transaction into a standalone request.
fn alone(whole: &Request, part: &Part, name: Name) -> Request {
    Request {
        partition: part.partition,
        key: part.key.clone(),
        ask: part.ask.clone(),
        attempt: Attempt { name, is_first: true, ..whole.attempt },
    }
}

/// Creates a write that leaves the item unchanged and only stores a deduplication record.
fn kept(request: &Request, verdict: Verdict, now_us: u64) -> Write {
    Write {
        key: request.key.clone(),
        change: Change::Keep,
        at_us: now_us,
        answer: judge::remember(&request.attempt, verdict, now_us),
    }
}
