//! What the leader of a group does about the claims of transactions.
//!
//! A reader that meets a claim is shown what the transaction's home item says. A write waits until the
//! claim is gone. Meanwhile its leader asks the home item's leader again and again, which ends the
//! transaction when it has heard nothing of its coordinator for a second. Claims that nobody meets are
//! found as ended items are.
//!
//! Promises: reads never wait for a coordinator; a list shows a transaction whole or not at all. What
//! is known of claims is in their rows: the rest is forgotten with the leadership, and does no harm.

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

/// After how much silence of its coordinator a transaction may be ended, in milliseconds.
const SILENT_MS: u64 = 1_000;
/// How often a leader asks about a claim that is in the way, in milliseconds.
const ASK_EVERY_MS: u64 = 200;
/// How long such a question may take, in milliseconds.
const PATIENCE_MS: u64 = 3_000;
/// Of how many coordinators a leader remembers that it heard of them. If there are more, it forgets
/// those that were silent for long, and would count anew for them.
const MAX_HEARD: usize = 4_096;

/// What a leader knows of claims.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// Claims that are in the way.
    met: BTreeMap<ItemKey, Met>,
    /// When the coordinators of transactions with their home items here were last heard of.
    heard: BTreeMap<Name, u64>,
    /// Lists that wait to know what is decided, by the numbers of their jobs.
    lists: BTreeMap<u64, Listing>,
}

/// A claim that is in the way.
#[derive(Debug)]
struct Met {
    of: Try,
    waiting: Vec<Served>,
    /// When its transaction is asked about next; none while that is under way.
    due_ms: Option<u64>,
}

/// A list with claims.
#[derive(Debug)]
struct Listing {
    served: Served,
    round: Round,
    awaited: Index,
    listed: Listed,
    /// The transactions that are committed.
    committed: BTreeSet<Name>,
    /// How many answers are missing.
    left: usize,
    /// Whether one of these transactions was committed at an unknown time.
    is_old: bool,
    refusal: Option<Refusal>,
}

/// What a group asked another one, and why.
#[derive(Debug)]
pub(super) enum Errand {
    /// A reader met a claim, when the group had this version.
    Read { reign: u64, round: Option<Round>, served: Served, claim: Box<Claim>, at: Version },
    /// A list did.
    List { list: u64, of: Try },
    /// The claim on this item is in the way.
    Clear { key: ItemKey, of: Try },
    /// It should be gone now.
    Cleared { key: ItemKey },
    /// Letters are on their way to this group.
    Deliver { reign: u64, to: Partition },
}

impl Claims {
    /// When the group has to be called for them.
    pub fn due_ms(&self) -> Option<u64> {
        self.met.values().filter_map(|met| met.due_ms).min()
    }

    /// The leadership is lost: returns all requests that wait.
    pub fn end(&mut self) -> impl Iterator<Item = Served> + use<> {
        let claims = std::mem::take(self);
        let met = claims.met.into_values().flat_map(|met| met.waiting);
        met.chain(claims.lists.into_values().map(|list| list.served))
    }

    /// An item is written: returns the requests that waited for the end of its claim.
    pub fn on_write(&mut self, key: &ItemKey) -> Vec<Served> {
        if self.met.is_empty() {
            return Vec::new();
        }
        self.met.remove(key).map_or_else(Vec::new, |met| met.waiting)
    }

    /// Whether nothing was heard of a transaction's coordinator for so long that it may be ended.
    /// `who` asks about it.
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
            // Who was never heard of may have begun just now.
            Who::Stranger => now_ms >= *self.heard.entry(of.name).or_insert(now_ms) + SILENT_MS,
        }
    }
}

/// A question to the leader of a home item.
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
    /// Whether the request asks for the end of a transaction whose coordinator is silent.
    pub(super) fn is_silent(&mut self, shell: &Shell, ask: &Ask) -> bool {
        match ask {
            Ask::Step(step) => match &**step {
                Step::Ask { of, who } => self.claims.is_silent(of, *who, shell.now_ms()),
                _ => false,
            },
            _ => false,
        }
    }

    /// Shows a reader an item that a transaction claims.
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
            // This node looks after claims that have been there for a while.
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

    /// Does what has to be done before a request can be judged. None if the request waits, or is over.
    pub(super) fn clear_way(
        &mut self,
        shell: &mut Shell,
        served: Served,
        obstacle: Outcome,
    ) -> Option<Served> {
        match obstacle {
            // The item ended, and somebody writes it anew: a reader sees what comes of it.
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

    /// A claim is in the way of a request, or is there for too long.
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

    /// Asks whether the claim may go.
    fn clear(&mut self, shell: &mut Shell, key: ItemKey, of: Try) {
        let errand = Job::Errand(self.id, Errand::Clear { key, of });
        shell.send(errand, about(&of, Who::Stranger), PATIENCE_MS);
    }

    /// Time passed: asks again about claims that are still in the way, and refuses what waited for
    /// too long.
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

    /// An answer about a transaction came.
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
                // Whoever still finds a claim waits for that one.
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

    /// Answers a list in which there may be claims. What is known to be `committed` was so before its
    /// items were read. What is not decided afterwards was not decided then; but what was committed
    /// meanwhile has the items read again.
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
        // That of its first question.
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

    /// Gives a list, with the items that the claims stand for.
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
