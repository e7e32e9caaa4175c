//! The transaction coordinator.
//!
//! The first attempt requests all write intents in parallel. On a conflict the coordinator aborts,
//! removes its intents and retries after a random backoff. Retries acquire intents one at a time in
//! key order, waiting for each, so transactions cannot deadlock and one always makes progress.
//!
//! Guarantees: the client gets exactly one response. The reported outcome is in the transaction
//! record, unless the transaction never started. Several coordinators may run the same transaction,
//! and each may crash at any point.

mod claiming;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::super::id::{ItemKey, Partition};
use super::super::judge::REMEMBERED_US;
use super::super::request::{Ask, Attempt, Condition, Name, Refusal, Request, Response};
use super::picture::{Picture, Taken};
use super::{Decision, Part, Step, Transaction, Try, Who};
use claiming::unreached;

/// The interval of coordinator heartbeats to the transaction record's leader, in milliseconds.
/// After one second without a heartbeat, blocked writers may abort the transaction.
const SIGN_MS: u64 = 300;
/// How long after the deadline the coordinator reports a timeout, in milliseconds. Its own requests
/// time out at the deadline and give more specific errors.
const GRACE_MS: u64 = 20;

/// The clocks and the random number generator that a coordinator gets with each event.
pub struct Means<'m> {
    pub now_ms: u64,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The random number generator.
    pub dice: &'m mut dyn FnMut() -> u64,
}

/// An effect that a coordinator requests from its runtime.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Deed {
    /// Send a request to an item's leader, and return the response together with `step_id`.
    Ask { question: Question, request: Arc<Request>, timeout_ms: u64 },
    /// Send the final response to the client.
    Answer(Response),
}

/// Matches a response to the coordinator's request. Items are identified by their position in the
/// transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Question {
    /// The transaction attempt, counted from 0.
    round: u32,
    about: About,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum About {
    /// The whole transaction, sent to a single Raft group.
    Together,
    Look(usize),
    /// Checks whether an earlier client attempt has already decided the transaction.
    Known,
    Claim(usize),
    /// Reports that the coordinator is still alive.
    Sign,
    Decision,
    Settle(usize),
    Release,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Phase {
    /// All items are in one Raft group, whose leader may commit without write intents.
    Together,
    Seeing(Picture),
    /// The coordinator is checking whether a retried transaction is already decided.
    Looking,
    Claiming,
    Deciding(Wish),
    /// The coordinator is resolving the write intents on the items in `unresolved`.
    Settling {
        left: BTreeSet<usize>,
        committed: bool,
        /// True if no request to resolve an intent has been rejected so far.
        is_clean: bool,
        /// True if another attempt follows once the intents are resolved.
        goes_on: bool,
    },
    Resting {
        until_ms: u64,
    },
    Releasing,
    Over,
}

/// The decision that a coordinator tries to write to the transaction record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Wish {
    Commit,
    /// Abort, because the operation on one of the items was rejected.
    Refuse,
    /// Abort and retry, because of a conflict with another transaction.
    TryAgain,
}

/// The state of the coordinator's request for a write intent on one item.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Claimed {
    NotAsked,
    Asked,
    Got(Response),
    /// Another transaction has a write intent on the item.
    Busy,
    Refused(Response),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Coordinator {
    parts: Vec<Part>,
    is_picture: bool,
    /// True if the client may retry the transaction with the same request id.
    is_named: bool,
    is_repeated: bool,
    of: Try,
    round: u32,
    phase: Phase,
    claims: Vec<Claimed>,
    is_answered: bool,
    /// True if an attempt conflicted with another transaction.
    was_busy: bool,
    deadline_ms: u64,
    sign_ms: u64,
}

impl Coordinator {
    /// Starts a client's transaction. `attempt` supplies its request id.
    pub fn begin(
        transaction: Transaction,
        attempt: &Attempt,
        timeout_ms: u64,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) -> Self {
        let begun_us = match (attempt.sent_us, attempt.is_first) {
            (0, true) => means.time_us,
            // A retry without a timestamp is assumed to be as old as the deduplication retention
            // period.
            (0, false) => means.time_us.saturating_sub(REMEMBERED_US),
            (sent_us, _) => sent_us,
        };
        let home = transaction.parts.first();
        let mut coordinator = Coordinator {
            is_picture: transaction.is_picture(),
            is_named: attempt.digest != 0,
            is_repeated: !attempt.is_first,
            of: Try {
                name: attempt.name,
                digest: attempt.digest,
                home: home.map_or(Partition(0), |home| home.partition),
                begun_us,
            },
            round: 0,
            phase: Phase::Over,
            claims: Vec::new(),
            is_answered: false,
            was_busy: false,
            deadline_ms: means.now_ms + timeout_ms,
            sign_ms: means.now_ms,
            parts: transaction.parts,
        };
        if coordinator.is_repeated && !coordinator.is_picture {
            coordinator.phase = Phase::Looking;
            coordinator.ask_home(About::Known, Who::Coordinator, means, deeds);
        } else if coordinator.is_near() {
            coordinator.phase = Phase::Together;
            coordinator.ask_together(means, deeds);
        } else {
            coordinator.begin_apart(means, deeds);
        }
        coordinator
    }

    /// Returns true if all items are in one Raft group and no part needs a module call, which is
    /// asynchronous.
    fn is_near(&self) -> bool {
        let mut parts = self.parts.iter();
        parts.all(|part| part.partition == self.of.home && part.ask.operation().is_none())
    }

    fn ask_together(&self, means: &Means<'_>, deeds: &mut Vec<Deed>) {
        let parts = self.parts.clone();
        let request = Request {
            partition: self.of.home,
            key: self.parts[0].key.clone(),
            ask: Ask::Transact(Box::new(Transaction { parts })),
            attempt: self.attempt(self.of.name),
        };
        let question = Question { round: self.round, about: About::Together };
        deeds.push(Deed::Ask {
            question,
            request: Arc::new(request),
            timeout_ms: self.left_ms(means),
        });
    }

    /// Starts the multi-step protocol, for a transaction that cannot commit in a single log entry.
    fn begin_apart(&mut self, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        if !self.is_picture {
            return self.claim(means, deeds);
        }
        self.phase = Phase::Seeing(Picture::new(self.parts.len()));
        self.look(means, deeds);
    }

    /// Creates a coordinator that resolves the intents of a decided transaction whose original
    /// coordinator has failed.
    pub fn finish(
        of: Try,
        decision: Decision,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) -> Self {
        let parts = decision.items.into_iter().map(|(partition, key)| Part {
            partition,
            key,
            ask: Ask::Get,
        });
        let mut coordinator = Coordinator {
            parts: parts.collect(),
            is_picture: false,
            is_named: false,
            is_repeated: false,
            of,
            round: 0,
            phase: Phase::Over,
            claims: Vec::new(),
            is_answered: true,
            was_busy: false,
            deadline_ms: means.now_ms,
            sign_ms: means.now_ms,
        };
        coordinator.settle(decision.committed, false, means, deeds);
        coordinator
    }

    /// Returns true if the coordinator has no work left.
    pub fn is_over(&self) -> bool {
        self.phase == Phase::Over
    }

    /// Returns true if the coordinator is waiting to start its next attempt.
    #[cfg(test)]
    pub fn rests(&self) -> bool {
        matches!(self.phase, Phase::Resting { .. })
    }

    /// Handles the response to a request. Responses to earlier attempts are ignored.
    pub fn on_answer(
        &mut self,
        question: Question,
        response: Response,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        if question.round != self.round {
            return;
        }
        match (question.about, &mut self.phase) {
            (About::Together, Phase::Together) => match response {
                Response::Refused(Refusal::Busy) => self.begin_apart(means, deeds),
                response => self.end_with(response, deeds),
            },
            (About::Look(place), Phase::Seeing(picture)) if picture.awaits(place) => {
                let taken = picture.take(place, response);
                self.on_taken(taken, means, deeds);
            }
            (About::Known, Phase::Looking) => match response {
                Response::Decided(Some(decision)) => self.on_decided(*decision, means, deeds),
                Response::Decided(None) => self.claim(means, deeds),
                _ => self.end_with(self.unknown(), deeds),
            },
            (About::Sign, Phase::Claiming) => {
                if let Response::Decided(Some(decision)) = response {
                    self.on_decided(*decision, means, deeds);
                }
            }
            (About::Claim(place), Phase::Claiming) => self.on_claim(place, response, means, deeds),
            (About::Decision, Phase::Deciding(wish)) => {
                let wish = *wish;
                self.on_decision(wish, response, means, deeds);
            }
            (About::Settle(place), Phase::Settling { left, is_clean, .. }) => {
                *is_clean &= !matches!(response, Response::Refused(_));
                if left.remove(&place) && left.is_empty() {
                    self.on_settled(means, deeds);
                }
            }
            (About::Release, Phase::Releasing) => self.phase = Phase::Over,
            _ => {}
        }
    }

    /// Handles the client deadline, the retry backoff and the heartbeat timer.
    pub fn on_time(&mut self, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        if !self.is_answered && means.now_ms >= self.deadline_ms + GRACE_MS {
            self.time_out(means, deeds);
        }
        match self.phase {
            Phase::Resting { until_ms } if means.now_ms >= until_ms => {
                self.round += 1;
                self.of = self.of.next();
                self.claim(means, deeds);
            }
            Phase::Claiming if means.now_ms >= self.sign_ms + SIGN_MS => {
                self.sign_ms = means.now_ms;
                self.ask_home(About::Sign, Who::Coordinator, means, deeds);
            }
            _ => {}
        }
    }

    fn answer(&mut self, response: Response, deeds: &mut Vec<Deed>) {
        if !std::mem::replace(&mut self.is_answered, true) {
            // The response may come from a transaction record, whose contents a peer supplied.
            let response = if response.matches_transaction(self.parts.len()) {
                response
            } else {
                self.unknown()
            };
            deeds.push(Deed::Answer(response));
        }
    }

    fn end_with(&mut self, response: Response, deeds: &mut Vec<Deed>) {
        self.answer(response, deeds);
        self.phase = Phase::Over;
    }

    /// Returns the time until the client's deadline.
    fn left_ms(&self, means: &Means<'_>) -> u64 {
        self.deadline_ms.saturating_sub(means.now_ms)
    }

    fn attempt(&self, name: Name) -> Attempt {
        Attempt { name, digest: self.of.digest, sent_us: self.of.begun_us, is_first: true }
    }

    fn ask(
        &self,
        about: About,
        (partition, key): (Partition, ItemKey),
        (step, name): (Step, Name),
        timeout_ms: u64,
        deeds: &mut Vec<Deed>,
    ) {
        let request =
            Request { partition, key, ask: Ask::Step(Box::new(step)), attempt: self.attempt(name) };
        let question = Question { round: self.round, about };
        deeds.push(Deed::Ask { question, request: Arc::new(request), timeout_ms });
    }

    fn ask_home(&self, about: About, who: Who, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        let home = (self.of.home, self.of.home_key());
        let step = Step::Ask { of: self.of, who };
        let timeout_ms = self.left_ms(means);
        self.ask(about, home, (step, Name([0; 16])), timeout_ms, deeds);
    }

    /// Starts one round of reads of all items of a read-only transaction.
    fn look(&self, means: &Means<'_>, deeds: &mut Vec<Deed>) {
        for (place, part) in self.parts.iter().enumerate() {
            let item = (part.partition, part.key.clone());
            let step = (Step::Look, Name([0; 16]));
            self.ask(About::Look(place), item, step, self.left_ms(means), deeds);
        }
    }

    fn on_taken(
        &mut self,
        taken: Result<Taken, Box<Response>>,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        match taken {
            Ok(Taken::Part) => {}
            Ok(Taken::Again) => self.look(means, deeds),
            Ok(Taken::Whole(items)) => {
                let answers = items.into_iter().map(|item| Some(Response::Item(item)));
                let response = Response::Transacted { is_done: true, answers: answers.collect() };
                self.end_with(response, deeds);
            }
            Ok(Taken::InVain) => {
                for part in &mut self.parts {
                    part.ask = Ask::Check { condition: Condition::None };
                }
                self.claim(means, deeds);
            }
            Err(refusal) => self.end_with(*refusal, deeds),
        }
    }

    /// Responds to the client after its deadline has passed, and aborts an attempt that is still
    /// acquiring intents.
    fn time_out(&mut self, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        let response = match &self.phase {
            _ if self.is_picture => unreached(),
            Phase::Deciding(Wish::Commit) | Phase::Together => self.unknown(),
            _ if self.is_repeated => self.unknown(),
            _ if self.was_busy => Response::Refused(Refusal::Busy),
            _ => self.refused(),
        };
        self.answer(response, deeds);
        match self.phase {
            Phase::Claiming => self.decide(Wish::TryAgain, means, deeds),
            Phase::Together | Phase::Seeing(_) | Phase::Looking | Phase::Resting { .. } => {
                self.phase = Phase::Over;
            }
            _ => {}
        }
    }
}
