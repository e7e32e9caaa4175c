//! Handling of write intents on a group's leader.
//!
//! A read that encounters an intent consults the transaction record. A write waits until the intent
//! is resolved. Meanwhile the leader polls the transaction record's leader, which aborts the
//! transaction after one second without a coordinator heartbeat. The expiry sweep finds intents
//! that no request encounters.
//!
//! Guarantees: reads never wait for a coordinator, and a scan sees all of a transaction's writes or
//! none. The durable state of an intent is in its row; the state here is safely discarded when
//! leadership is lost.

use std::collections::{BTreeMap, BTreeSet};

use super::super::entry::Index;
use super::super::id::{ItemKey, Partition};
use super::super::judge::Outcome;
use super::super::request::{
    Ask, Attempt, Item, Listed, Name, Refusal, Request, Response, Version,
};
use super::super::transactions::claim::Claim;
use super::super::transactions::{Step, Try, Who, judging};
use super::group::{Group, give};
use super::serving::{drawn, refuse};
use super::shell::{Job, Served, Shell};
use super::waits::{Ready, Round};

/// A transaction may be aborted after this many milliseconds without a coordinator heartbeat.
const SILENT_MS: u64 = 1_000;
/// How often a leader polls the transaction status of a blocking intent, in milliseconds.
const ASK_EVERY_MS: u64 = 200;
/// The timeout of requests that query or resolve a blocking intent, in milliseconds.
const PATIENCE_MS: u64 = 3_000;
/// The number of tracked coordinator heartbeats above which timed-out ones are evicted. The timeout
/// of an evicted coordinator restarts at the next query.
const MAX_HEARD: usize = 4_096;

/// A leader's volatile state about write intents and their coordinators.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The intents that block requests or are overdue, by item.
    met: BTreeMap<ItemKey, Met>,
    /// The time of the last coordinator heartbeat, for each transaction whose record is in this
    /// group.
    heard: BTreeMap<Name, u64>,
    /// The scans that are waiting for transaction statuses, by scan id.
    lists: BTreeMap<u64, Listing>,
}

/// A write intent that must be resolved, with the requests that it blocks.
#[derive(Debug)]
struct Met {
    of: Try,
    waiting: Vec<Served>,
    /// When to query the transaction's status next, or `None` while a query is in flight.
    due_ms: Option<u64>,
}

/// A range scan that encountered write intents and awaits the status of their transactions.
#[derive(Debug)]
struct Listing {
    served: Served,
    round: Round,
    awaited: Index,
    listed: Listed,
    /// The transactions known to be committed.
    committed: BTreeSet<Name>,
    left: usize,
    /// True if a transaction may have committed after the items were read, so the scan must be
    /// repeated.
    is_old: bool,
    refusal: Option<Refusal>,
}

/// The purpose of a request that one Raft group sent to another, with the state needed to handle
/// the response.
#[derive(Debug)]
pub(super) enum Errand {
    /// A transaction status query for a read that encountered an intent at `group_version`.
    Read { reign: u64, round: Option<Round>, served: Served, claim: Box<Claim>, at: Version },
    /// A transaction status query for a scan that encountered an intent.
    List { list: u64, of: Try },
    /// A transaction status query for a blocking intent on this item.
    Clear { key: ItemKey, of: Try },
    /// A request to resolve the blocking intent on this item.
    Cleared { key: ItemKey },
    /// A delivery of outbox records to the partition `to`.
    Deliver { reign: u64, to: Partition },
}

impl Claims {
    /// Returns when the next transaction status poll is due, or `None` if none is scheduled.
    pub fn due_ms(&self) -> Option<u64> {
        self.met.values().filter_map(|met| met.due_ms).min()
    }

    /// Resets the tracker after losing leadership, and returns all waiting requests.
    pub fn end(&mut self) -> impl Iterator<Item = Served> + use<> {
        let claims = std::mem::take(self);
        let met = claims.met.into_values().flat_map(|met| met.waiting);
        met.chain(claims.lists.into_values().map(|list| list.served))
    }

    /// Returns the requests that were blocked by an intent on `key`, which has just been
    /// overwritten.
    pub fn on_write(&mut self, key: &ItemKey) -> Vec<Served> {
        if self.met.is_empty() {
            return Vec::new();
        }
        self.met.remove(key).map_or_else(Vec::new, |met| met.waiting)
    }

    /// Returns true if a blocked writer may abort the transaction because its coordinator has timed
    /// out. A query from the coordinator counts as a heartbeat.
    fn is_silent(&mut self, of: &Try, who: Who, now_ms: u64) -> bool {
        if self.heard.len() > MAX_HEARD {
            self.heard.retain(|_, heard_ms| now_ms < *heard_ms + SILENT_MS);
        }
        match who {
            Who::Reader => false,
            Who::Coordinator => {
                self.heard.insert(of.name, now_ms);
                false
            }
            // A coordinator without any heartbeat may have just started, so its timeout begins now.
            Who::Stranger => now_ms >= *self.heard.entry(of.name).or_insert(now_ms) + SILENT_MS,
        }
    }
}

/// Builds a status query for the leader of a transaction's record.
fn about(of: &Try, who: Who) -> Request {
    Request {
        partition: of.home,
        key: of.home_key(),
        ask: Ask::Step(Box::new(Step::Ask { of: *of, who })),
        attempt: Attempt {
            name: Name([0; 16]),
            digest: of.digest,
            sent_us: of.begun_us,
            is_first: true,
        },
    }
}

impl Group {
    /// Returns true if the request is a blocked writer's status query, and the transaction's
    /// coordinator has timed out.
    pub(super) fn is_silent(&mut self, shell: &Shell, ask: &Ask) -> bool {
        match ask {
            Ask::Step(step) => match &**step {
                Step::Ask { of, who } => self.claims.is_silent(of, *who, shell.now_ms()),
                _ => false,
            },
            _ => false,
        }
    }

    /// Serves a read of an item with a write intent, by querying the transaction's status.
    pub(super) fn see(
        &mut self,
        shell: &mut Shell,
        served: Served,
        round: Option<Round>,
        claim: Claim,
    ) {
        let at = self.overlay.version(self.committed);
        let is_unasked = (served.asker.node, served.asker.question) == (shell.me.node, 0);
        if is_unasked {
            // The expiry sweep found an overdue intent, so resolve it.
            return self.meet(shell, &served.request.key, claim.of, None);
        }
        if !judging::has_to_ask(&served.request.ask) {
            return self.show_now(shell, served, round, (judging::seen(claim, None), at));
        }
        let question = about(&claim.of, Who::Reader);
        let timeout_ms = served.deadline_ms.saturating_sub(shell.now_ms());
        let errand = Errand::Read { reign: self.reign, round, served, claim: Box::new(claim), at };
        shell.send(Job::Errand(self.id, errand), question, timeout_ms);
    }

    /// Handles a step that evaluation requires before the request can proceed. Returns the request
    /// if it can be evaluated again now, and `None` if it was queued or is finished.
    pub(super) fn clear_way(
        &mut self,
        shell: &mut Shell,
        served: Served,
        obstacle: Outcome,
    ) -> Option<Served> {
        match obstacle {
            // The item expired and a transaction is rewriting it. Retry the read later to see the
            // result.
            Outcome::Claimed(_) if served.request.ask.is_read() => self.park(shell, served),
            Outcome::Claimed(claim) => {
                let key = served.request.key.clone();
                self.meet(shell, &key, claim.of, Some(served));
            }
            Outcome::Unreleased(decision) => {
                let of = decision.of(&served.request.key, self.id);
                shell.unreleased.extend(of.map(|of| (of, *decision)));
            }
            Outcome::Remembered { until_us } => {
                self.forget(shell.now_ms(), until_us);
                if self.forgetting_us >= until_us {
                    return Some(served);
                }
                self.park(shell, served);
            }
            _ => return Some(served),
        }
        None
    }

    /// Starts resolving a blocking or overdue intent, and queues the blocked request, if any.
    pub(super) fn meet(
        &mut self,
        shell: &mut Shell,
        key: &ItemKey,
        of: Try,
        served: Option<Served>,
    ) {
        if let Some(served) = &served {
            shell.deadlines.insert((served.deadline_ms, self.id));
        }
        if let Some(met) = self.claims.met.get_mut(key) {
            if met.of != of {
                (met.of, met.due_ms) = (of, Some(shell.now_ms()));
            }
            return met.waiting.extend(served);
        }
        let met = Met { of, waiting: served.into_iter().collect(), due_ms: None };
        self.claims.met.insert(key.clone(), met);
        self.clear(shell, key.clone(), of);
    }

    /// Queries the transaction status of a blocking intent, which aborts the transaction if its
    /// coordinator has timed out.
    fn clear(&mut self, shell: &mut Shell, key: ItemKey, of: Try) {
        let errand = Job::Errand(self.id, Errand::Clear { key, of });
        shell.send(errand, about(&of, Who::Stranger), PATIENCE_MS);
    }

    /// Polls the status of intents that are still blocking, and rejects blocked requests whose
    /// deadline has passed.
    pub(super) fn attend_claims(&mut self, shell: &mut Shell) {
        let now_ms = shell.now_ms();
        let mut due = Vec::new();
        for (key, met) in &mut self.claims.met {
            for served in met.waiting.extract_if(.., |it| it.deadline_ms <= now_ms) {
                refuse(shell, &served, Refusal::Busy);
            }
            if met.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                due.push((key.clone(), met.of));
            }
        }
        for (key, of) in due {
            self.clear(shell, key, of);
        }
    }

    /// Handles the response to an internal request.
    pub(super) fn on_told(&mut self, shell: &mut Shell, errand: Errand, response: Response) {
        match errand {
            Errand::Read { reign, served, .. } if reign != self.reign => self.take(shell, served),
            Errand::Read { round, served, claim, at, .. } => match response {
                Response::Decided(decision) => {
                    let item = judging::seen(*claim, decision.as_deref());
                    self.show_now(shell, served, round, (item, at));
                }
                refusal => shell.respond(served.asker, refusal),
            },
            Errand::List { list, of } => self.on_list_told(shell, list, &of, response),
            Errand::Clear { key, of } => self.on_cleared(shell, key, of, &response),
            Errand::Deliver { reign, .. } if reign != self.reign => {}
            Errand::Deliver { to, .. } => self.on_delivered(shell, to, &response),
            Errand::Cleared { key } => {
                // Retry the blocked requests. Any that encounters another intent waits again.
                for served in self.claims.on_write(&key) {
                    self.take(shell, served);
                }
            }
        }
        self.carry_out(shell);
    }

    fn on_cleared(&mut self, shell: &mut Shell, key: ItemKey, of: Try, response: &Response) {
        let met = self.claims.met.get_mut(&key);
        let Some(met) = met.filter(|met| met.of == of) else {
            return;
        };
        let Some(committed) = judging::cleared(&of, response) else {
            met.due_ms = Some(shell.now_ms() + ASK_EVERY_MS);
            return;
        };
        let name = drawn(shell);
        let request = Request {
            partition: self.id,
            key: key.clone(),
            ask: Ask::Step(Box::new(Step::Settle { of, committed })),
            attempt: Attempt { name, ..about(&of, Who::Stranger).attempt },
        };
        let errand = Job::Errand(self.id, Errand::Cleared { key });
        shell.send(errand, request, PATIENCE_MS);
    }

    /// Completes a scan whose page may contain write intents. The transactions in `committed`
    /// committed before the page was read. Any other transaction is queried: if it is undecided, it
    /// was also undecided during the read; if it has committed, the scan is repeated.
    pub(super) fn give_list(
        &mut self,
        shell: &mut Shell,
        served: Served,
        (round, awaited): (Round, Index),
        (listed, committed): (Listed, BTreeSet<Name>),
    ) {
        let claims = listed.items.iter().filter_map(|(_, item)| Claim::of(item));
        let unknown = claims.map(|claim| claim.of);
        let unknown = unknown.filter(|of| !committed.contains(&of.name));
        let unknown: BTreeMap<Name, Try> = unknown.map(|of| (of.name, of)).collect();
        let list = Listing {
            left: unknown.len(),
            served,
            round,
            awaited,
            listed,
            committed,
            is_old: false,
            refusal: None,
        };
        if unknown.is_empty() {
            return self.end_list(shell, list);
        }
        let timeout_ms = list.served.deadline_ms.saturating_sub(shell.now_ms());
        // Use the job id of the first status query as the scan id.
        let number = shell.last_job() + 1;
        for of in unknown.into_values() {
            let errand = Errand::List { list: number, of };
            shell.send(Job::Errand(self.id, errand), about(&of, Who::Reader), timeout_ms);
        }
        self.claims.lists.insert(number, list);
    }

    fn on_list_told(&mut self, shell: &mut Shell, number: u64, of: &Try, response: Response) {
        let Some(list) = self.claims.lists.get_mut(&number) else {
            return;
        };
        match response {
            Response::Decided(Some(decision)) if decision.commits(of) => {
                list.committed.insert(of.name);
                list.is_old = true;
            }
            Response::Decided(_) => {}
            Response::Refused(refusal) => list.refusal = Some(refusal),
            _ => {}
        }
        list.left -= 1;
        if list.left > 0 {
            return;
        }
        let Some(list) = self.claims.lists.remove(&number) else {
            return;
        };
        match list.refusal {
            Some(refusal) => refuse(shell, &list.served, refusal),
            None if list.is_old => self.list(shell, list.served, list.committed),
            None => self.end_list(shell, list),
        }
    }

    /// Replaces the intents in a scan's page with the visible items, and queues the response.
    fn end_list(&mut self, shell: &mut Shell, list: Listing) {
        let Ask::List(listing) = &list.served.request.ask else {
            return;
        };
        let show = |item: Item| match Claim::of(&item) {
            None => Some(item),
            Some(claim) => {
                let committed = list.committed.contains(&claim.of.name);
                claim.left(committed).map(|item| listing.part.of(item))
            }
        };
        let items = list.listed.items.into_iter();
        let items = items.filter_map(|(key, item)| Some((key, show(item)?)));
        let listed = Listed { items: items.collect(), reached: list.listed.reached };
        let ready = Ready {
            asker: list.served.asker,
            response: Response::Listed(listed),
            is_logged: false,
        };
        let mut given = Vec::new();
        self.waits.add(list.awaited, list.round, ready, &mut given);
        give(shell, given);
    }
}
