//! The coordinator's commit protocol: acquire write intents, write the transaction record, and
//! resolve the intents.

use std::collections::BTreeSet;

use super::super::super::request::{
    MAX_REMEMBERED_BYTES, Name, Refusal, Response, Verdict, Version,
};
use super::super::super::sabotage::{Variant, broken};
use super::super::{Decision, Step};
use super::{About, Claimed, Coordinator, Deed, Means, Phase, Wish};

/// How long a coordinator tries to clean up after responding to the client, in milliseconds. The
/// group leaders take over afterwards.
const AFTERWARDS_MS: u64 = 10_000;
/// The maximum backoff before the second attempt, in milliseconds. Doubles with each attempt, up to
/// `MAX_BACKOFF_DOUBLINGS` times.
const PAUSE_MS: u64 = 8;
const MAX_DOUBLED: u32 = 5;

impl Coordinator {
    /// Starts an attempt. The first attempt requests all intents in parallel, and later ones
    /// request them sequentially.
    pub(super) fn claim(&mut self, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        self.phase = Phase::Claiming;
        self.sign_ms = means.now_ms;
        self.claims = vec![Claimed::NotAsked; self.parts.len()];
        while self.claim_next(means, deeds) && self.round == 0 {}
    }

    fn claim_one(&mut self, place: usize, means: &Means<'_>, deeds: &mut Vec<Deed>) {
        self.claims[place] = Claimed::Asked;
        let part = &self.parts[place];
        let step = Step::Claim { of: self.of, ask: part.ask.clone(), waits: self.round > 0 };
        let item = (part.partition, part.key.clone());
        // Reserve a fifth of the remaining time for writing the transaction record.
        let timeout_ms = self.left_ms(means) * 4 / 5;
        let name = self.of.claim(place);
        self.ask(About::Claim(place), item, (step, name), timeout_ms, deeds);
    }

    /// Requests the next write intent in key order. Returns false if all have been requested.
    fn claim_next(&mut self, means: &Means<'_>, deeds: &mut Vec<Deed>) -> bool {
        let open = (0..self.parts.len()).filter(|place| self.claims[*place] == Claimed::NotAsked);
        let Some(next) = open.min_by_key(|place| &self.parts[*place].key) else {
            return false;
        };
        self.claim_one(next, means, deeds);
        true
    }

    pub(super) fn on_claim(
        &mut self,
        place: usize,
        response: Response,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        if self.claims[place] != Claimed::Asked {
            return;
        }
        self.claims[place] = match response {
            // A deduplicated response omits the item, so a read-only transaction has to start
            // another attempt.
            Response::Written { verdict: Verdict::Done { version }, present: None }
                if self.is_picture && version > Version(0) =>
            {
                Claimed::Busy
            }
            Response::Written { ref verdict, .. } if !verdict.is_refusal() => {
                Claimed::Got(response)
            }
            Response::Refused(Refusal::Busy) => Claimed::Busy,
            Response::Refused(Refusal::QuorumUnmet { .. }) => Claimed::Refused(unreached()),
            Response::Refused(
                Refusal::OutcomeForgotten
                | Refusal::KeyReused
                | Refusal::NotReady(_)
                | Refusal::Overloaded,
            ) => {
                // These rejections apply to the whole transaction, not to one item.
                let may_come = matches!(
                    response,
                    Response::Refused(Refusal::NotReady(_) | Refusal::Overloaded)
                );
                let response = match may_come && self.is_repeated {
                    true => self.unknown(),
                    false => response,
                };
                self.answer(response, deeds);
                Claimed::Busy
            }
            refusal => Claimed::Refused(refusal),
        };
        let has = |wanted: fn(&Claimed) -> bool| self.claims.iter().any(wanted);
        if has(|claim| *claim == Claimed::Asked) {
            return;
        }
        if has(|claim| matches!(claim, Claimed::Refused(_))) {
            self.decide(Wish::Refuse, means, deeds);
        } else if has(|claim| *claim == Claimed::Busy) {
            self.was_busy = true;
            self.decide(Wish::TryAgain, means, deeds);
        } else if !self.claim_next(means, deeds) {
            self.decide(Wish::Commit, means, deeds);
        }
    }

    /// Writes the transaction record, unless a rejected attempt has left no intents and needs no
    /// record.
    pub(super) fn decide(&mut self, wish: Wish, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        // A transient rejection, such as a lost quorum, is not recorded, because a retry may
        // succeed.
        let is_passing = |claim: &Claimed| matches!(claim, Claimed::Refused(why) if !matches!(why, Response::Written { .. }));
        let is_final = !self.claims.iter().any(is_passing);
        let is_kept = self.is_named && self.is_repeated && is_final;
        if wish == Wish::Refuse && self.is_repeated && !is_final {
            // An earlier client attempt may still commit.
            self.answer(self.unknown(), deeds);
        }
        let is_free = |claim: &Claimed| matches!(claim, Claimed::NotAsked | Claimed::Busy);
        let is_refused =
            |claim: &Claimed| matches!(claim, Claimed::Refused(why) if *why != unreached());
        let is_untouched = (self.claims.iter()).all(|claim| is_free(claim) || is_refused(claim));
        if wish == Wish::Refuse && is_untouched && !is_kept {
            return self.end_with(self.refused(), deeds);
        }
        if wish != Wish::Commit && broken(Variant::AbortUnwritten) {
            self.answer(self.refused(), deeds);
            return self.settle(false, false, means, deeds);
        }
        let items = self.parts.iter();
        let items = items.map(|part| (part.partition, part.key.clone()));
        let decision = Decision {
            committed: wish == Wish::Commit,
            told: match wish {
                Wish::Commit => self.is_named.then(|| short(self.answers())),
                Wish::Refuse => is_kept.then(|| short(self.answers())),
                Wish::TryAgain => None,
            },
            items: match wish {
                Wish::Commit => items.collect(),
                _ => Vec::new(),
            },
            ..Decision::aborted(&self.of)
        };
        self.phase = Phase::Deciding(wish);
        let timeout_ms = match wish {
            Wish::Commit => self.left_ms(means),
            _ => self.left_ms(means).max(AFTERWARDS_MS),
        };
        let home = (self.of.home, self.of.home_key());
        let step = Step::Decide { of: self.of, decision };
        let name = self.of.name;
        self.ask(About::Decision, home, (step, name), timeout_ms, deeds);
    }

    /// Handles the response to writing the transaction record: success, an earlier decision, or a
    /// failure.
    pub(super) fn on_decision(
        &mut self,
        wish: Wish,
        response: Response,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        match (response, wish) {
            (Response::Decided(Some(decision)), _) => self.on_decided(*decision, means, deeds),
            (Response::Written { .. }, Wish::Commit) => {
                self.answer(self.done(), deeds);
                self.settle(true, false, means, deeds);
            }
            (Response::Written { .. }, Wish::Refuse) => {
                self.answer(self.refused(), deeds);
                self.settle(false, false, means, deeds);
            }
            (Response::Written { .. }, Wish::TryAgain) => self.settle(false, true, means, deeds),
            // The group leaders clean up any remaining intents.
            (Response::Refused(refusal), Wish::Commit) => {
                self.end_with(Response::Refused(refusal), deeds);
            }
            (_, Wish::Commit) => self.end_with(self.unknown(), deeds),
            (_, Wish::Refuse) if !self.is_repeated => self.end_with(self.refused(), deeds),
            _ => self.end_with(self.unknown(), deeds),
        }
    }

    /// Adopts the decision in an existing transaction record.
    pub(super) fn on_decided(
        &mut self,
        decision: Decision,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        if decision.digest != self.of.digest {
            self.answer(Response::Refused(Refusal::KeyReused), deeds);
            return self.settle(false, false, means, deeds);
        }
        let (committed, goes_on) = (decision.committed, decision.told.is_none());
        let is_released = committed && decision.items.is_empty();
        let response = match decision.told {
            Some(answers) => Some(Response::Transacted { is_done: committed, answers }),
            None => committed.then(|| self.done()),
        };
        if let Some(response) = response {
            self.answer(response, deeds);
        }
        if is_released {
            self.phase = Phase::Over;
            return;
        }
        self.settle(committed, goes_on && !committed, means, deeds);
    }

    /// Resolves every write intent that this attempt may have written.
    pub(super) fn settle(
        &mut self,
        committed: bool,
        goes_on: bool,
        means: &mut Means<'_>,
        deeds: &mut Vec<Deed>,
    ) {
        let may_be_claimed = |place: &usize| {
            let claim = self.claims.get(*place);
            // After a commit, resolve all items, since another coordinator may have written their
            // intents.
            let is_free = |claim: &Claimed| matches!(claim, Claimed::NotAsked | Claimed::Busy);
            committed || claim.is_some_and(|claim| !is_free(claim))
        };
        let left: BTreeSet<usize> = (0..self.parts.len()).filter(may_be_claimed).collect();
        for place in &left {
            let part = &self.parts[*place];
            let step = Step::Settle { of: self.of, committed };
            let item = (part.partition, part.key.clone());
            // Generated request ids start with a timestamp, so that stores insert them in append
            // order.
            let name = u128::from(means.time_us) << 64 | u128::from((means.dice)());
            let step = (step, Name(name.to_be_bytes()));
            self.ask(About::Settle(*place), item, step, AFTERWARDS_MS, deeds);
        }
        let is_empty = left.is_empty();
        self.phase = Phase::Settling { left, committed, is_clean: true, goes_on };
        if is_empty {
            self.on_settled(means, deeds);
        }
    }

    pub(super) fn on_settled(&mut self, means: &mut Means<'_>, deeds: &mut Vec<Deed>) {
        let Phase::Settling { committed, is_clean, goes_on, .. } = self.phase else {
            return;
        };
        self.phase = Phase::Over;
        if goes_on && !self.is_answered {
            let longest_ms = PAUSE_MS << self.round.min(MAX_DOUBLED);
            self.phase =
                Phase::Resting { until_ms: means.now_ms + 1 + (means.dice)() % longest_ms };
        } else if committed && is_clean {
            self.phase = Phase::Releasing;
            let home = (self.of.home, self.of.home_key());
            let name = u128::from(means.time_us) << 64 | u128::from((means.dice)());
            let step = (Step::Release { of: self.of }, Name(name.to_be_bytes()));
            self.ask(About::Release, home, step, AFTERWARDS_MS, deeds);
        }
    }

    /// Returns the per-item responses for the client.
    pub(super) fn answers(&self) -> Vec<Option<Response>> {
        let answers = self.claims.iter().map(|claim| match claim {
            Claimed::Got(Response::Written { present, .. }) if self.is_picture => {
                Some(Response::Item(present.clone()))
            }
            Claimed::Got(response) | Claimed::Refused(response) => Some(response.clone()),
            Claimed::Asked => Some(unreached()),
            Claimed::Busy => Some(Response::Refused(Refusal::Busy)),
            Claimed::NotAsked => None,
        });
        answers.collect()
    }

    pub(super) fn done(&self) -> Response {
        Response::Transacted { is_done: true, answers: self.answers() }
    }

    /// Builds the response that reports why the transaction aborted. A read-only transaction
    /// returns no partial results.
    pub(super) fn refused(&self) -> Response {
        if self.is_picture {
            let mut claims = self.claims.iter();
            return match claims.find(|claim| matches!(claim, Claimed::Refused(_))) {
                Some(Claimed::Refused(refusal)) => refusal.clone(),
                _ => unreached(),
            };
        }
        let is_unreached = |claim: &Claimed| match claim {
            Claimed::Refused(why) => *why == unreached(),
            claim => *claim == Claimed::Asked,
        };
        if self.claims.iter().all(is_unreached) {
            return unreached();
        }
        let mut answers = self.answers();
        for (answer, claim) in answers.iter_mut().zip(&self.claims) {
            if matches!(claim, Claimed::Got(_)) {
                *answer = None;
            }
        }
        Response::Transacted { is_done: false, answers }
    }

    /// Returns the response for a transaction that may or may not have committed.
    pub(super) fn unknown(&self) -> Response {
        Response::Refused(Refusal::QuorumUnmet { may_be_done: true })
    }
}

/// Returns the rejection for an item whose leader did not respond in time.
pub(super) fn unreached() -> Response {
    Response::Refused(Refusal::QuorumUnmet { may_be_done: false })
}

/// Trims responses for storage in the transaction record: removes returned items, and also
/// operation results if their total size is too large.
fn short(mut answers: Vec<Option<Response>>) -> Vec<Option<Response>> {
    let value_bytes = |answer: &Option<Response>| match answer {
        Some(Response::Written { verdict: Verdict::Operated { value, .. }, .. }) => value.len(),
        _ => 0,
    };
    let is_long = answers.iter().map(value_bytes).sum::<usize>() > MAX_REMEMBERED_BYTES;
    for answer in answers.iter_mut().flatten() {
        if let Response::Written { verdict, present } = answer {
            *present = None;
            if let (true, Verdict::Operated { version, .. }) = (is_long, &*verdict) {
                *verdict = Verdict::Done { version: *version };
            }
        }
    }
    answers
}
