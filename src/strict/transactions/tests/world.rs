//! The state, transitions and invariants of the transaction model: rows, coordinators and in-flight
//! requests.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;

use super::super::claim::Claim;
use super::super::coordinator::{Coordinator, Deed, Means, Question};
use super::super::{Decision, Part, Step, Transaction, Try, Who, judging};
use crate::entry::{Answer, Write};
use crate::id::{ItemKey, Partition, TableId};
use crate::judge::{self, Outcome, Present};
use crate::request::{
    Ask, Attempt, Condition, Ends, Item, Name, Refusal, Request, Response, Version,
};
use crate::sabotage::{self, Variant};

/// The time at which all transactions start, and a time by which their deduplication records have
/// expired, in microseconds.
const BEGUN_US: u64 = 1_000_000_000_000;
const LATER_US: u64 = 2 * BEGUN_US;
pub const ITEMS: usize = 2;

/// The transaction that a coordinator runs in the model.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Plan {
    /// Writes this value to both items.
    Both(&'static str),
    /// Writes this value to the first item.
    First(&'static str),
    /// Writes the second item, on the condition that the first still has its initial version.
    Second(&'static str),
    /// Reads both items in a read-only transaction.
    Picture,
}

/// Limits on the events that the model checker explores.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Bounds {
    /// The transactions with their ids. A repeated id models a client retry with a second
    /// coordinator.
    pub plans: &'static [(u8, Plan)],
    /// The maximum number of duplicated requests. The next four fields limit other events in the
    /// same way.
    pub copies: u8,
    pub ends: u8,
    pub strangers: u8,
    pub writes: u8,
    pub pauses: u8,
    /// True if a reader fetches the first item's row and queries the transaction record in a later
    /// step.
    pub reads: bool,
    /// True if the clock may advance far enough for deduplication records to expire.
    pub forgets: bool,
}

pub const BOUNDS: Bounds = Bounds {
    plans: &[(1, Plan::Both("a")), (2, Plan::Both("b"))],
    copies: 0,
    ends: 0,
    strangers: 0,
    writes: 0,
    pauses: 0,
    reads: false,
    forgets: false,
};

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Row {
    item: Option<Item>,
    answers: BTreeMap<Name, Kept>,
}

/// A deduplication record that is hashed by its outcome.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Kept(Answer);

impl Hash for Kept {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.verdict.hash(state);
    }
}

/// The values of all items at one point in time.
type Values = Vec<Option<Bytes>>;

/// An in-flight request, with its hash as sort key and the coordinator that awaits the response.
type Flying = (u64, Option<(usize, Question)>, Arc<Request>);

/// The row that a slow reader fetched, and every value that the item has had since.
type Slow = (Option<Item>, Vec<Option<Bytes>>);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    pub left: Bounds,
    rows: BTreeMap<ItemKey, Row>,
    version: u64,
    forgotten_us: u64,
    now_ms: u64,
    pub coordinators: Vec<Option<Coordinator>>,
    pub flying: Vec<Flying>,
    /// The item values implied by all commits so far.
    truth: Values,
    /// Every past state of `expected_values`. A read-only transaction must return one of them.
    moments: Vec<Values>,
    pub slow: Option<Slow>,
    committed: Vec<u8>,
    refused: Vec<u8>,
    pub wrong: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    Deliver(usize),
    /// Delivers a request, and leaves a duplicate in the network.
    DeliverOne(usize),
    End(usize),
    Clear(usize),
    Write(usize),
    Rested(usize),
    ReadBegins,
    ReadEnds,
    TimePasses,
}

fn key(item: usize) -> ItemKey {
    ItemKey::new(TableId(7), &[b'a' + item as u8], None)
}

fn put(value: &'static str) -> Ask {
    Ask::Put {
        value: Bytes::from_static(value.as_bytes()),
        content_type: Arc::from("text/plain"),
        ends: Ends::Never,
        condition: Condition::None,
    }
}

impl Plan {
    fn transaction(self) -> Transaction {
        let asks = match self {
            Plan::Both(value) => vec![put(value), put(value)],
            Plan::First(value) => vec![put(value)],
            Plan::Second(value) => {
                let condition = Condition::Is(vec![Version(1)]);
                vec![Ask::Check { condition }, put(value)]
            }
            Plan::Picture => vec![Ask::Get, Ask::Get],
        };
        let parts = asks.into_iter().enumerate().map(|(item, ask)| Part {
            partition: Partition(item as u32),
            key: key(item),
            ask,
        });
        Transaction { parts: parts.collect() }
    }
}

impl State {
    pub fn new(left: Bounds) -> Self {
        let first = |item: usize| {
            let row = Row {
                item: Some(Item {
                    version: Version(1),
                    value: Bytes::from_static(b"0"),
                    content_type: Arc::from("text/plain"),
                    ends_us: None,
                    written_us: 0,
                    state: None,
                }),
                ..Row::default()
            };
            (key(item), row)
        };
        let truth = vec![Some(Bytes::from_static(b"0")); ITEMS];
        let mut state = State {
            left,
            rows: (0..ITEMS).map(first).collect(),
            version: 1,
            forgotten_us: 0,
            now_ms: 0,
            coordinators: Vec::new(),
            flying: Vec::new(),
            moments: vec![truth.clone()],
            truth,
            slow: None,
            committed: Vec::new(),
            refused: Vec::new(),
            wrong: None,
        };
        for (number, (name, plan)) in left.plans.iter().enumerate() {
            let is_first = left.plans[..number].iter().all(|(other, _)| other != name);
            let attempt = Attempt {
                name: Name([*name; 16]),
                digest: u64::from(*name),
                sent_us: BEGUN_US,
                is_first,
            };
            let mut deeds = Vec::new();
            let coordinator = Coordinator::begin(
                plan.transaction(),
                &attempt,
                1_000_000,
                &mut means(0, &mut || 0),
                &mut deeds,
            );
            state.coordinators.push(Some(coordinator));
            state.act(number, deeds);
        }
        state
    }

    fn send(&mut self, who: Option<(usize, Question)>, request: Arc<Request>) {
        let mut hasher = DefaultHasher::new();
        (&who, &request).hash(&mut hasher);
        let flying = (hasher.finish(), who, request);
        let place = self.flying.partition_point(|it| it.0 < flying.0);
        self.flying.insert(place, flying);
    }

    fn act(&mut self, number: usize, deeds: Vec<Deed>) {
        for deed in deeds {
            match deed {
                Deed::Ask { question, request, .. } => self.send(Some((number, question)), request),
                Deed::Answer(response) => self.check_answer(number, &response),
            }
        }
        if self.coordinators[number].as_ref().is_some_and(Coordinator::is_over) {
            self.coordinators[number] = None;
        }
    }

    fn check_answer(&mut self, number: usize, response: &Response) {
        let (name, plan) = self.left.plans[number];
        let Response::Transacted { is_done, answers } = response else {
            return;
        };
        if plan == Plan::Picture {
            let value = |answer: &Option<Response>| match answer {
                Some(Response::Item(item)) => item.as_ref().map(|item| item.value.clone()),
                other => panic!("a picture shows {other:?}"),
            };
            let seen: Values = answers.iter().map(value).collect();
            if !self.moments.contains(&seen) {
                self.wrong = Some(format!("the picture {seen:?} was never so"));
            }
        } else if *is_done && !self.committed.contains(&name) {
            self.wrong = Some(format!("{name} was called done, and is not"));
        } else if !is_done {
            self.refused.push(name);
        }
    }

    /// Evaluates and applies a request as the item's leader would. Returns `None` if the request
    /// has to wait.
    fn carry_out(&mut self, request: &Request, is_over: bool) -> Option<Response> {
        let row = self.rows.entry(request.key.clone()).or_default();
        let kept = row.answers.get(&request.attempt.name);
        let present = Present {
            item: row.item.as_ref(),
            is_over,
            answer: kept.map(|kept| &kept.0),
            forgotten_us: self.forgotten_us,
            now_us: if self.forgotten_us == 0 { BEGUN_US } else { LATER_US },
            next: Version(self.version + 1),
            ran: None,
            is_silent: true,
        };
        let (write, response) = match judge::judge(request, &present) {
            Outcome::Told(response) => return Some(response),
            Outcome::Log { write, present } => {
                let verdict = write.answer.verdict.clone();
                (write, Response::Written { verdict, present })
            }
            Outcome::Ended => {
                row.item = None;
                return None;
            }
            Outcome::Claimed(_) | Outcome::Unreleased(_) => return None,
            other => panic!("{other:?}"),
        };
        self.apply(&write);
        Some(response)
    }

    fn apply(&mut self, write: &Write) {
        self.version += 1;
        let made = write.made(Version(self.version));
        let row = self.rows.entry(write.key.clone()).or_default();
        if let Some(item) = made {
            row.item = item;
        }
        let kept = Kept(write.answer.clone());
        row.answers.insert(write.answer.name, kept);
    }

    /// Returns the transaction's record, or `None` if it is undecided.
    fn decision(&self, of: &Try) -> Option<Decision> {
        let home = self.rows.get(&of.home_key())?.item.as_ref()?;
        postcard::from_bytes(&home.value).ok()
    }

    /// Returns the value that a reader sees for this row, consulting the transaction record if it
    /// is a write intent.
    fn seen(&self, row: Option<&Item>) -> Option<Bytes> {
        let item = match row.and_then(Claim::of) {
            None => row.cloned(),
            Some(claim) => {
                let decision = self.decision(&claim.of);
                judging::seen(claim, decision.as_ref())
            }
        };
        item.map(|item| item.value)
    }

    pub fn row(&self, item: usize) -> Option<&Item> {
        self.rows[&key(item)].item.as_ref()
    }

    /// Delivers the in-flight request at `position`, and passes the response to its coordinator.
    fn deliver(&mut self, place: usize, stays: bool) {
        let (_, who, request) = self.flying[place].clone();
        let step = match &request.ask {
            Ask::Step(step) => &**step,
            Ask::Transact(transaction) => {
                let response = self.do_together(&request, transaction);
                self.flying.remove(place);
                return self.tell_answer(who, response);
            }
            other => panic!("coordinators do not ask for {other:?}"),
        };
        let response = match step {
            Step::Look => {
                let row = self.rows[&request.key].item.clone();
                let value = match row.as_ref().and_then(Claim::of) {
                    Some(claim) if judging::has_to_ask(&request.ask) => {
                        let decision = self.decision(&claim.of);
                        judging::seen(claim, decision.as_ref())
                    }
                    Some(claim) => judging::seen(claim, None),
                    None => row,
                };
                let at = Version(self.version);
                Some(Response::Seen { item: value, at })
            }
            Step::Decide { of, decision } => {
                let was_open = self.decision(of).is_none();
                let response = self.carry_out(&request, false);
                let is_now = self.decision(of).is_some_and(|now| now.committed);
                if was_open && is_now && decision.committed {
                    self.commit(of);
                }
                response
            }
            _ => self.carry_out(&request, false),
        };
        let Some(response) = response else {
            return;
        };
        self.flying.remove(place);
        if stays {
            self.left.copies -= 1;
            self.send(None, request);
        }
        self.tell_answer(who, response);
    }

    /// Executes a single-group transaction, which needs no write intents.
    fn do_together(&mut self, request: &Request, transaction: &Transaction) -> Response {
        let of = Try::of(request);
        if self.decision(&of).is_some() {
            return Response::Refused(Refusal::Busy);
        }
        let mut answers = Vec::new();
        for (place, part) in transaction.parts.iter().enumerate() {
            let row = &self.rows[&part.key];
            let is_claimed = row.item.as_ref().and_then(Claim::of).is_some();
            if is_claimed || row.answers.contains_key(&of.claim(place)) {
                return Response::Refused(Refusal::Busy);
            }
            let mut alone = request.clone();
            (alone.key, alone.ask) = (part.key.clone(), part.ask.clone());
            alone.attempt.name = of.claim(place);
            answers.push(self.carry_out(&alone, false));
        }
        self.commit(&of);
        Response::Transacted { is_done: true, answers }
    }

    fn tell_answer(&mut self, who: Option<(usize, Question)>, response: Response) {
        let Some((number, question)) = who else {
            return;
        };
        self.tell(number, |coordinator, means, deeds| {
            coordinator.on_answer(question, response, means, deeds);
        });
    }

    fn tell(
        &mut self,
        number: usize,
        what: impl FnOnce(&mut Coordinator, &mut Means<'_>, &mut Vec<Deed>),
    ) {
        let mut deeds = Vec::new();
        if let Some(coordinator) = &mut self.coordinators[number] {
            what(coordinator, &mut means(self.now_ms, &mut || 0), &mut deeds);
            self.act(number, deeds);
        }
    }

    /// Updates the expected values at a transaction's commit point, and checks that it was allowed
    /// to commit.
    fn commit(&mut self, of: &Try) {
        let name = of.digest as u8;
        if self.committed.contains(&name) {
            // A second coordinator took the other commit path, and all its writes were
            // deduplicated.
            return;
        }
        let plans = self.left.plans.iter();
        let count = plans.clone().filter(|(other, _)| *other == name).count();
        let mut plans = plans.filter(|(other, _)| *other == name);
        let (_, plan) = plans.next().expect("somebody planned it");
        match plan {
            Plan::Both(value) => {
                self.truth = vec![Some(Bytes::from_static(value.as_bytes())); ITEMS];
            }
            Plan::First(value) => self.truth[0] = Some(Bytes::from_static(value.as_bytes())),
            Plan::Second(value) => {
                if self.truth[0].as_deref() != Some(b"0") {
                    self.wrong = Some("an item had changed that was checked".to_owned());
                }
                self.truth[1] = Some(Bytes::from_static(value.as_bytes()));
            }
            Plan::Picture => {}
        }
        if count == 1 && self.refused.contains(&name) {
            self.wrong = Some(format!("{name} happens, though it was refused"));
        }
        self.committed.push(name);
    }

    pub fn happen(&mut self, action: &Action) {
        match *action {
            Action::Deliver(place) => self.deliver(place, false),
            Action::DeliverOne(place) => self.deliver(place, true),
            Action::End(number) => {
                self.left.ends -= 1;
                self.coordinators[number] = None;
            }
            Action::Clear(item) => self.clear(item),
            Action::Write(item) => {
                let request = request(item, put("w"));
                if self.carry_out(&request, false).is_some() {
                    self.left.writes -= 1;
                    self.truth[item] = Some(Bytes::from_static(b"w"));
                }
            }
            Action::Rested(number) => {
                self.left.pauses -= 1;
                self.now_ms += 10;
                self.tell(number, Coordinator::on_time);
            }
            Action::ReadBegins => {
                self.left.reads = false;
                self.slow = Some((self.row(0).cloned(), vec![self.truth[0].clone()]));
            }
            Action::ReadEnds => {
                let (row, values) = self.slow.take().expect("somebody reads");
                let seen = self.seen(row.as_ref());
                if !values.contains(&seen) {
                    self.wrong = Some(format!("{seen:?} was read, and was only {values:?}"));
                }
            }
            Action::TimePasses => self.forget(),
        }
        self.look();
    }

    /// Models a blocked writer that aborts the transaction if it is undecided, and then resolves
    /// the item's intent.
    fn clear(&mut self, item: usize) {
        let Some(claim) = self.row(item).and_then(Claim::of) else {
            return;
        };
        self.left.strangers -= 1;
        let (of, who) = (claim.of, Who::Stranger);
        let mut ask = request(item, Ask::Step(Box::new(Step::Ask { of, who })));
        ask.key = of.home_key();
        // Model a recent coordinator heartbeat, which leaves the transaction undecided.
        let response = match sabotage::broken(Variant::ClaimDroppedUndecided) {
            true => Some(Response::Decided(None)),
            false => self.carry_out(&ask, false),
        };
        if let Some(committed) = response.and_then(|told| judging::cleared(&of, &told)) {
            let settle = Step::Settle { of, committed };
            self.send(None, Arc::new(request(item, Ask::Step(Box::new(settle)))));
        }
    }

    /// Advances time past the retention periods: expires deduplication records and eligible
    /// transaction records, and drops all in-flight requests except those of paused coordinators.
    fn forget(&mut self) {
        self.left.forgets = false;
        self.flying.retain(|(_, who, _)| who.is_some());
        self.slow = None;
        self.forgotten_us = BEGUN_US + 1;
        for row in self.rows.values_mut() {
            row.answers.clear();
        }
        let keys: Vec<ItemKey> = self.rows.keys().cloned().collect();
        for home in keys.into_iter().filter(|key| key.table() == super::super::HOMES) {
            let mut read = request(0, Ask::Get);
            read.key = home;
            self.carry_out(&read, true);
        }
    }

    /// Checks that the visible values match the committed history, and records the current values.
    fn look(&mut self) {
        for item in 0..ITEMS {
            let seen = self.seen(self.row(item));
            if seen != self.truth[item] && self.wrong.is_none() {
                let truth = &self.truth[item];
                self.wrong = Some(format!("item {item} is {seen:?}, and should be {truth:?}"));
            }
        }
        if self.moments.last() != Some(&self.truth) {
            self.moments.push(self.truth.clone());
        }
        let now = self.truth[0].clone();
        if let Some((_, values)) = self.slow.as_mut().filter(|(_, values)| !values.contains(&now)) {
            values.push(now);
        }
    }
}

fn means(now_ms: u64, dice: &mut dyn FnMut() -> u64) -> Means<'_> {
    Means { now_ms, time_us: BEGUN_US, dice }
}

/// Builds a request that does not come from a coordinator.
fn request(item: usize, ask: Ask) -> Request {
    Request {
        partition: Partition(item as u32),
        key: key(item),
        attempt: Attempt {
            // Only single writes need a distinct request id.
            name: Name([u8::from(matches!(ask, Ask::Put { .. })); 16]),
            digest: 0,
            sent_us: LATER_US,
            is_first: true,
        },
        ask,
    }
}
