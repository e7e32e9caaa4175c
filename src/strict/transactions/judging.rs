//! Evaluates transaction steps on the leaders of items and of transaction records.
//!
//! Guarantees, in addition to those of [`evaluate`](crate::evaluate): an intent is written only if
//! the item has no other intent and the write would succeed. An intent is resolved only for its own
//! transaction. The first decision in a transaction record is final.

use bytes::Bytes;

use super::super::entry::{Answer, Change, Write};
use super::super::judge::{self, Outcome, Present, known};
use super::super::request::{Ask, Attempt, Item, Refusal, Request, Response, Verdict, Version};
use super::super::sabotage::{Variant, broken};
use super::claim::{After, Claim};
use super::{Decision, HOMES, Step, Try, Who};

/// How long a transaction record without unresolved intents is retained, in microseconds. Longer
/// than any earlier request can be in flight.
const KEPT_US: u64 = 20 * 60 * 1_000_000;
/// The delay after which the transaction record's leader resolves the intents of a committed
/// transaction, if the coordinator has not, in microseconds.
const UNRELEASED_US: u64 = 5_000_000;

/// Evaluates a transaction step against the current state of its item or transaction record.
pub fn judge(request: &Request, step: &Step, present: &Present<'_>) -> Outcome {
    match step {
        Step::Claim { of, ask, waits } => claim(request, (of, ask, *waits), present),
        Step::Settle { of, committed } => settle(request, of, *committed, present),
        Step::Ask { of, who } => ask(request, of, *who, present),
        Step::Decide { decision, .. } => decide(request, decision, present),
        Step::Release { .. } => release(request, present),
        Step::Look => {
            Outcome::Told(Response::Seen { item: present.item.cloned(), at: present.next })
        }
    }
}

fn claim(
    request: &Request,
    (of, ask, waits): (&Try, &Ask, bool),
    present: &Present<'_>,
) -> Outcome {
    if let Some(response) = known(&request.attempt, present)
        && !broken(Variant::ClaimMadeTwice)
    {
        return Outcome::Told(response);
    }
    if let Some(claim) = present.item.and_then(Claim::of) {
        return match waits {
            true => Outcome::Claimed(Box::new(claim)),
            false => Outcome::Told(Response::Refused(Refusal::Busy)),
        };
    }
    // Evaluate as a first attempt, so that a rejection is not logged here. Only the transaction
    // record stores rejections.
    let alone = Request {
        partition: request.partition,
        key: request.key.clone(),
        ask: ask.clone(),
        attempt: Attempt { is_first: true, ..request.attempt },
    };
    let unanswered = Present { answer: None, ..present.clone() };
    let (answer, after, shown) = match judge::judge(&alone, &unanswered) {
        Outcome::Log { write, present: shown } => {
            let after = match write.made(present.next) {
                Some(Some(item)) => After::Item(item),
                Some(None) => After::Gone,
                None => After::Same,
            };
            (write.answer, after, shown)
        }
        Outcome::Told(Response::Written { verdict, present: shown })
            if !verdict.is_refusal() && !broken(Variant::CheckUnclaimed) =>
        {
            let answer = judge::remember(&request.attempt, verdict, present.now_us);
            (answer, After::Same, shown)
        }
        other => return other,
    };
    let claim = Claim { of: *of, before: present.item.cloned(), after };
    Outcome::Log {
        write: Write {
            key: request.key.clone(),
            change: claim.lay(Some(present.now_us)),
            at_us: present.now_us,
            answer,
        },
        present: shown,
    }
}

fn settle(request: &Request, of: &Try, committed: bool, present: &Present<'_>) -> Outcome {
    let is_its = |claim: &Claim| {
        let is_same = (claim.of.name, claim.of.digest) == (of.name, of.digest);
        is_same || broken(Variant::ClaimSettledBlindly)
    };
    match present.item.and_then(Claim::of).filter(is_its) {
        Some(claim) => log(request, claim.settle(committed), present),
        None => nothing(),
    }
}

/// Returns success for a step that has nothing to change.
fn nothing() -> Outcome {
    Outcome::Told(Response::Written {
        verdict: Verdict::Done { version: Version(0) },
        present: None,
    })
}

fn log(request: &Request, change: Change, present: &Present<'_>) -> Outcome {
    let verdict = Verdict::Done { version: present.next };
    Outcome::Log {
        write: Write {
            key: request.key.clone(),
            change,
            at_us: present.now_us,
            answer: Answer {
                name: request.attempt.name,
                digest: request.attempt.digest,
                sent_us: present.now_us,
                verdict,
            },
        },
        present: None,
    }
}

/// Decodes a transaction record. Returns `None` if the row is absent or malformed.
pub fn read(home: Option<&Item>) -> Option<Decision> {
    home.and_then(|home| postcard::from_bytes(&home.value).ok())
}

fn write(decision: &Decision, now_us: u64) -> Change {
    let bytes = postcard::to_stdvec(decision).expect("a decision encodes into memory");
    let lasts_us = match decision.items.is_empty() {
        true => KEPT_US,
        false => UNRELEASED_US,
    };
    Change::Put {
        value: Bytes::from(bytes),
        content_type: "application/octet-stream".into(),
        ends_us: Some(now_us + lasts_us),
        state: None,
    }
}

fn ask(request: &Request, of: &Try, who: Who, present: &Present<'_>) -> Outcome {
    let decided = |decision| Outcome::Told(Response::Decided(decision));
    match read(present.item) {
        Some(decision) if who == Who::Coordinator => decided(Some(Box::new(decision))),
        Some(decision) => decided(Some(Box::new(decision.short()))),
        None if who != Who::Stranger => decided(None),
        // The transaction is too old to commit now, and a commit record would have outlived its
        // intents, so it is aborted.
        None if of.begun_us < present.forgotten_us => {
            decided(Some(Box::new(Decision::aborted(of))))
        }
        None if !present.is_silent => decided(None),
        None => log(request, write(&Decision::aborted(of), present.now_us), present),
    }
}

fn decide(request: &Request, decision: &Decision, present: &Present<'_>) -> Outcome {
    if let Some(earlier) = read(present.item) {
        return Outcome::Told(Response::Decided(Some(Box::new(earlier))));
    }
    match known(&request.attempt, present) {
        Some(response) if !broken(Variant::SleeperCommits) => Outcome::Told(response),
        _ => log(request, write(decision, present.now_us), present),
    }
}

fn release(request: &Request, present: &Present<'_>) -> Outcome {
    match read(present.item).filter(|decision| !decision.items.is_empty()) {
        None => nothing(),
        Some(mut decision) => {
            decision.items.clear();
            log(request, write(&decision, present.now_us), present)
        }
    }
}

/// Returns the step required before an expired transaction record may be deleted, or `None` if the
/// item may be deleted now.
pub fn before_end(request: &Request, present: &Present<'_>) -> Option<Outcome> {
    if request.key.table() != HOMES || broken(Variant::HomeGoesByTime) {
        return None;
    }
    let decision = read(present.item)?;
    if !decision.items.is_empty() {
        return Some(Outcome::Unreleased(Box::new(decision)));
    }
    // Retries of the transaction must be rejected as too old before its record is deleted.
    let is_known = decision.begun_us >= present.forgotten_us;
    let until_us = decision.begun_us.checked_add(1)?;
    is_known.then_some(Outcome::Remembered { until_us })
}

/// Returns true if a reader that encounters a write intent must query the transaction record. False
/// only with a planted bug.
pub fn has_to_ask(ask: &Ask) -> bool {
    let is_look = matches!(ask, Ask::Step(_));
    !(is_look && broken(Variant::PictureIgnoresClaims))
}

/// Returns the item that a reader sees behind a write intent, given the transaction record.
pub fn seen(claim: Claim, decision: Option<&Decision>) -> Option<Item> {
    if broken(Variant::ClaimReadAsOld) || broken(Variant::ClaimReadAsNew) {
        return claim.left(broken(Variant::ClaimReadAsNew));
    }
    let committed = decision.is_some_and(|decision| decision.commits(&claim.of));
    claim.left(committed)
}

/// Interprets the response to a blocked writer's status query. Returns whether the transaction
/// committed, or `None` if it is undecided.
pub fn cleared(of: &Try, response: &Response) -> Option<bool> {
    match response {
        Response::Decided(Some(decision)) => Some(decision.commits(of)),
        // The status query has just aborted the transaction.
        Response::Written { .. } => Some(false),
        Response::Decided(None) if broken(Variant::ClaimDroppedUndecided) => Some(false),
        _ => None,
    }
}
