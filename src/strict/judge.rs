//! Evaluates a request against the current state of its item.
//!
//! Guarantees: a request with a deduplication record is not executed again, and a request whose
//! record may have expired is rejected. Evaluation has no side effects; the caller must log the
//! result.

use std::sync::Arc;

use bytes::Bytes;

use super::derived::rows;
use super::edits;
use super::entry::{Answer, Change, Write};
use super::request::{Ask, Attempt, Condition, Ends, Item, Refusal, Request, Response};
use super::request::{MAX_REMEMBERED_BYTES, Verdict, Version};
use super::sabotage::{Variant, broken};
use super::transactions::claim::Claim;
use super::transactions::{Decision, Step, judging};

/// The minimum retention of a deduplication record, measured from the request's first attempt.
/// Longer than clients keep retrying.
pub const REMEMBERED_US: u64 = 10 * 60 * 1_000_000;

/// How far versions may be ahead of the clock, in microseconds. Versions start at the bootstrap
/// timestamp, and clocks may be wrong.
pub const AHEAD_US: u64 = 3_600 * 1_000_000;

/// The leader's state against which a request is evaluated.
#[derive(Clone, Debug)]
pub struct Present<'a> {
    /// The latest state of the item, including uncommitted writes.
    pub item: Option<&'a Item>,
    /// True if the item's TTL has expired.
    pub is_over: bool,
    /// The deduplication record for the request id, if there is one.
    pub answer: Option<&'a Answer>,
    /// Deduplication records of requests first sent before this time may have expired.
    pub forgotten_us: u64,
    pub now_us: u64,
    /// The version that the item gets if this request changes it.
    pub next: Version,
    /// The result of the request's operation, if the table's module has already run it.
    pub ran: Option<&'a Ran>,
    /// True if the transaction's coordinator has sent no heartbeat for so long that the transaction
    /// may be aborted.
    pub is_silent: bool,
}

/// The result of running an operation in a data type module, with the item version it was based on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ran {
    /// The version of the item that the operation ran on, or `None` if the item did not exist.
    pub on: Option<Version>,
    pub made: Made,
}

/// The result of running an operation in a data type module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Made {
    Item {
        /// The new value as clients read it.
        value: Bytes,
        content_type: Arc<str>,
        /// The data type's internal state, if it differs from the value.
        state: Option<Bytes>,
    },
    /// The data type rejected the operation. `is_invalid` means that it would do so in any state.
    Refused { why: Arc<str>, is_wrong: bool },
    /// The module failed or could not be run.
    Failed(Refusal),
}

/// The result of evaluating a request: the leader's next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Propose the write, and respond once it is committed. `returned_item` goes into the response,
    /// for example the item that failed the condition.
    Log { write: Write, present: Option<Item> },
    /// Respond without a log entry, once the state that was read is committed and leadership is
    /// confirmed.
    Told(Response),
    /// The table's data type module must first run the operation on the current item.
    Run,
    /// The group must first raise its versions above this version of a restored item.
    Behind(Version),
    /// The item has expired. The leader must log its deletion and then evaluate the request again.
    Ended,
    /// The item has a write intent. The request must wait until the intent is resolved.
    Claimed(Box<Claim>),
    /// The transaction record cannot expire until the transaction's write intents are resolved.
    Unreleased(Box<Decision>),
    /// The group must first expire the deduplication records of requests first sent before this
    /// time, in microseconds since the Unix epoch.
    Remembered { until_us: u64 },
}

/// Evaluates a request and returns the leader's next step.
pub fn judge(request: &Request, present: &Present<'_>) -> Outcome {
    let attempt = &request.attempt;
    let ask = &request.ask;
    if let Ask::Step(step) = ask
        && **step != Step::Look
    {
        return judging::judge(request, step, present);
    }
    if let Ask::Chore(chore) = ask {
        return rows::judge(request, chore, present);
    }
    if !ask.is_read()
        && let Some(response) = known(attempt, present)
    {
        return Outcome::Told(response);
    }
    if let Some(claim) = present.item.and_then(Claim::of)
        && !broken(Variant::WriteIgnoresClaim)
    {
        return Outcome::Claimed(Box::new(claim));
    }
    if present.is_over {
        return judging::before_end(request, present).unwrap_or(Outcome::Ended);
    }
    if let Ask::Step(step) = ask {
        return judging::judge(request, step, present);
    }
    if ask.is_read() {
        return Outcome::Told(Response::Item(present.item.cloned()));
    }
    let (verdict, change, in_the_way) = match written(ask, present) {
        Ok(written) => written,
        Err(outcome) => return *outcome,
    };
    // A successful DynamoDB write gets a deduplication record even if it changes nothing, because a
    // later retry might change the item.
    let is_done_edit = matches!(ask, Ask::Edit(_)) && !verdict.is_refusal();
    let needs_no_log = !is_done_edit && (attempt.is_first || broken(Variant::RefusalNotKept));
    if change == Change::Keep && needs_no_log {
        return Outcome::Told(Response::Written { verdict, present: in_the_way });
    }
    Outcome::Log {
        write: Write {
            key: request.key.clone(),
            change,
            at_us: present.now_us,
            answer: remember(attempt, verdict, present.now_us),
        },
        present: in_the_way,
    }
}

/// Returns a write's outcome, its change, and the item for its first response. `Err` holds a step
/// that the leader must take instead.
fn written(
    ask: &Ask,
    present: &Present<'_>,
) -> Result<(Verdict, Change, Option<Item>), Box<Outcome>> {
    let (verdict, change) = match (ask, unmet(ask.condition(), present.item)) {
        (Ask::Edit(edit), _) => return Ok(edits::judge(edit, present)),
        (_, Some(unmet)) => (unmet, Change::Keep),
        (_, None) => change(ask, present)?,
    };
    let shown = match (ask, &verdict) {
        // An unconditional check comes from a read-only transaction, which needs the item.
        (Ask::Check { condition: Condition::None }, _) | (_, Verdict::Unmet { .. }) => {
            present.item.cloned()
        }
        (_, Verdict::Done { version }) => made(ask, *version, &change),
        _ => None,
    };
    Ok((verdict, change, shown))
}

/// Computes the change for a write whose condition holds. `Err` holds a step that the leader must
/// take instead.
fn change(ask: &Ask, present: &Present<'_>) -> Result<(Verdict, Change), Box<Outcome>> {
    let before = present.item;
    match ask {
        Ask::Put { value, content_type, ends, .. } => {
            let put = Change::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                ends_us: ends.of(present.now_us, before),
                state: None,
            };
            Ok((done(present), put))
        }
        Ask::Operate { ends, .. } => {
            let on = before.map(|item| item.version);
            let counts = |ran: &&Ran| ran.on == on || broken(Variant::OldStateOperated);
            let ran = present.ran.filter(counts);
            operated(ran.ok_or_else(|| Box::new(Outcome::Run))?, *ends, present)
        }
        Ask::Restore { item, keeps_version } => restored(item, *keeps_version, present),
        Ask::Check { .. } => {
            let version = before.map_or(Version(0), |item| item.version);
            Ok((Verdict::Done { version }, Change::Keep))
        }
        _ if before.is_none() => Ok((Verdict::NotFound, Change::Keep)),
        _ => Ok((done(present), Change::Delete)),
    }
}

/// Evaluates the restore of an item from a backup.
fn restored(
    item: &Item,
    keeps_version: bool,
    present: &Present<'_>,
) -> Result<(Verdict, Change), Box<Outcome>> {
    let mut item = item.clone();
    if !keeps_version {
        item.version = present.next;
    } else if item.version >= present.next && item.version.0 <= present.now_us + AHEAD_US {
        // Without a version bump, the item's next write would get a lower version.
        return Err(Box::new(Outcome::Behind(item.version)));
    } else if item.version >= present.next {
        let why = format!(
            "version {} of the backup is yet to come here: the clocks were behind when this cluster \
             began to have strict tables; restore it into another cluster",
            item.version.0
        );
        let refused = Response::Refused(Refusal::NotReady(why));
        return Err(Box::new(Outcome::Told(refused)));
    }
    let version = item.version;
    Ok((Verdict::Done { version }, Change::Restore(Box::new(item))))
}

/// Converts the module's result for an operation into a write outcome and a change.
fn operated(
    ran: &Ran,
    ends: Ends,
    present: &Present<'_>,
) -> Result<(Verdict, Change), Box<Outcome>> {
    match &ran.made {
        Made::Failed(refusal) => Err(Box::new(Outcome::Told(Response::Refused(refusal.clone())))),
        Made::Refused { why, is_wrong } => {
            let (why, is_wrong) = (why.clone(), *is_wrong);
            Ok((Verdict::NotOperated { why, is_wrong }, Change::Keep))
        }
        Made::Item { value, content_type, state } => {
            let verdict = match value.len() <= MAX_REMEMBERED_BYTES {
                true => Verdict::Operated {
                    version: present.next,
                    value: value.clone(),
                    content_type: content_type.clone(),
                },
                false => done(present),
            };
            let put = Change::Put {
                value: value.clone(),
                content_type: content_type.clone(),
                ends_us: ends.of(present.now_us, present.item),
                state: state.clone(),
            };
            Ok((verdict, put))
        }
    }
}

/// Returns the item that an operation produced, for its first response, or `None` for other
/// requests.
fn made(ask: &Ask, version: Version, change: &Change) -> Option<Item> {
    match (ask, change) {
        (Ask::Operate { .. }, Change::Put { value, content_type, ends_us, .. }) => Some(Item {
            version,
            value: value.clone(),
            content_type: content_type.clone(),
            ends_us: *ends_us,
            written_us: 0,
            state: None,
        }),
        _ => None,
    }
}

/// Returns the response for a write that is a duplicate or too old to deduplicate, or `None` if the
/// write may be executed.
pub(super) fn known(attempt: &Attempt, present: &Present<'_>) -> Option<Response> {
    if let Some(answer) = present.answer {
        return Some(repeated(attempt, answer));
    }
    // A request without a timestamp is assumed to be as old as the retention period.
    let sent_us = match attempt.sent_us {
        0 => present.now_us.saturating_sub(REMEMBERED_US),
        sent_us => sent_us,
    };
    let is_forgotten = sent_us < present.forgotten_us;
    is_forgotten.then_some(Response::Refused(Refusal::OutcomeForgotten))
}

pub(super) fn remember(attempt: &Attempt, verdict: Verdict, now_us: u64) -> Answer {
    Answer {
        name: attempt.name,
        digest: attempt.digest,
        sent_us: match attempt.sent_us {
            0 => now_us,
            sent_us => sent_us,
        },
        verdict,
    }
}

/// Returns the recorded response to a retry, or a rejection if a different request reuses the id.
fn repeated(attempt: &Attempt, answer: &Answer) -> Response {
    if attempt.digest != answer.digest {
        return Response::Refused(Refusal::KeyReused);
    }
    Response::Written { verdict: answer.verdict.clone(), present: None }
}

fn done(present: &Present<'_>) -> Verdict {
    Verdict::Done { version: present.next }
}

/// Returns the failure outcome if the condition does not hold, and `None` if it does.
fn unmet(condition: &Condition, item: Option<&Item>) -> Option<Verdict> {
    let version = item.map(|item| item.version);
    let holds = match condition {
        Condition::None => true,
        Condition::Exists => version.is_some(),
        Condition::Absent => version.is_none(),
        Condition::Is(versions) => version.is_some_and(|version| versions.contains(&version)),
    };
    (!holds).then_some(Verdict::Unmet { version })
}

#[cfg(test)]
mod tests {
    use super::super::id::{ItemKey, Partition, TableId};
    use super::*;

    const NOW_US: u64 = 2 * REMEMBERED_US;

    fn item(version: u64) -> Item {
        Item {
            version: Version(version),
            value: Bytes::from_static(b"old"),
            content_type: Arc::from("text/plain"),
            ends_us: None,
            written_us: 1,
            state: None,
        }
    }

    fn request(ask: Ask, is_first: bool) -> Request {
        Request {
            partition: Partition(0),
            key: ItemKey::new(TableId(1), b"key", None),
            ask,
            attempt: Attempt {
                name: crate::request::Name([1; 16]),
                digest: 7,
                sent_us: NOW_US - 1,
                is_first,
            },
        }
    }

    fn put(condition: Condition) -> Ask {
        Ask::Put {
            value: Bytes::from_static(b"new"),
            content_type: Arc::from("text/plain"),
            ends: Ends::Never,
            condition,
        }
    }

    fn present(item: Option<&Item>) -> Present<'_> {
        Present {
            item,
            is_over: false,
            answer: None,
            forgotten_us: NOW_US - REMEMBERED_US,
            now_us: NOW_US,
            next: Version(9),
            ran: None,
            is_silent: false,
        }
    }

    /// Evaluates a write, and returns its outcome and whether it needs a log entry.
    fn verdict(ask: Ask, item: Option<&Item>, is_first: bool) -> (Verdict, bool) {
        match judge(&request(ask, is_first), &present(item)) {
            Outcome::Log { write, .. } => (write.answer.verdict, true),
            Outcome::Told(Response::Written { verdict, .. }) => (verdict, false),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn conditions_are_about_the_present_item() {
        let old = item(4);
        let done = Verdict::Done { version: Version(9) };
        let unmet = |version: Option<u64>| Verdict::Unmet { version: version.map(Version) };
        let is = |versions: &[u64]| Condition::Is(versions.iter().copied().map(Version).collect());
        let delete = |condition| Ask::Delete { condition };
        let cases = [
            (put(Condition::None), None, done.clone()),
            (put(Condition::None), Some(&old), done.clone()),
            (put(Condition::Exists), None, unmet(None)),
            (put(Condition::Exists), Some(&old), done.clone()),
            (put(Condition::Absent), None, done.clone()),
            (put(Condition::Absent), Some(&old), unmet(Some(4))),
            (put(is(&[3, 4])), Some(&old), done.clone()),
            (put(is(&[3, 5])), Some(&old), unmet(Some(4))),
            (put(is(&[4])), None, unmet(None)),
            (delete(Condition::None), None, Verdict::NotFound),
            (delete(Condition::Exists), None, unmet(None)),
            (delete(is(&[4])), None, unmet(None)),
            (delete(is(&[4])), Some(&old), done.clone()),
            (delete(Condition::None), Some(&old), done),
        ];
        for (ask, item, expected) in cases {
            let is_done = matches!(expected, Verdict::Done { .. });
            assert_eq!(verdict(ask.clone(), item, true), (expected.clone(), is_done));
            assert_eq!(verdict(ask, item, false), (expected, true));
        }
    }

    #[test]
    fn a_known_name_gets_its_answer_and_no_other_request_does() {
        let mut answer = Answer {
            name: crate::request::Name([1; 16]),
            digest: 7,
            sent_us: 1,
            verdict: Verdict::NotFound,
        };
        let told = |answer: &Answer| {
            let present = Present { answer: Some(answer), ..present(None) };
            judge(&request(put(Condition::None), true), &present)
        };
        let first = Response::Written { verdict: Verdict::NotFound, present: None };
        assert_eq!(told(&answer), Outcome::Told(first));
        answer.digest = 8;
        let reused = Response::Refused(Refusal::KeyReused);
        assert_eq!(told(&answer), Outcome::Told(reused));
    }

    #[test]
    fn what_may_be_forgotten_is_not_carried_out() {
        let forgotten = Outcome::Told(Response::Refused(Refusal::OutcomeForgotten));
        let mut request = request(put(Condition::None), true);
        request.attempt.sent_us = NOW_US - REMEMBERED_US - 1;
        assert_eq!(judge(&request, &present(None)), forgotten);
        // A request without a timestamp is rejected only if deduplication records were expired
        // early.
        request.attempt.sent_us = 0;
        let mut early = present(None);
        assert!(matches!(judge(&request, &early), Outcome::Log { .. }));
        early.forgotten_us += 1;
        assert_eq!(judge(&request, &early), forgotten);
    }

    #[test]
    fn an_item_whose_time_is_over_is_removed_first() {
        let old = item(4);
        let present = Present { is_over: true, ..present(Some(&old)) };
        for ask in [Ask::Get, put(Condition::Absent)] {
            let request = request(ask, true);
            assert_eq!(judge(&request, &present), Outcome::Ended);
        }
    }

    #[test]
    fn an_operation_counts_for_the_state_that_it_was_carried_out_on() {
        let old = item(4);
        let add = |condition| Ask::Operate {
            operation: Bytes::from_static(b"1"),
            ends: Ends::Unchanged,
            condition,
        };
        let judged = |on: u64, made: Made, condition| {
            let on = Some(Version(on));
            let ran = Ran { on, made };
            let present = Present { ran: Some(&ran), ..present(Some(&old)) };
            judge(&request(add(condition), true), &present)
        };
        let one = |length: usize| Made::Item {
            value: Bytes::from(vec![b'1'; length]),
            content_type: Arc::from("text/plain"),
            state: None,
        };
        assert_eq!(judge(&request(add(Condition::None), true), &present(Some(&old))), Outcome::Run);
        assert_eq!(judged(3, one(1), Condition::None), Outcome::Run);
        let done = judged(4, one(1), Condition::Exists);
        assert!(matches!(done, Outcome::Log { present: None, .. }), "{done:?}");
        let long = judged(4, one(MAX_REMEMBERED_BYTES + 1), Condition::Exists);
        assert!(matches!(long, Outcome::Log { present: Some(_), .. }), "{long:?}");
        let unmet = judged(4, one(1), Condition::Absent);
        assert!(matches!(unmet, Outcome::Told(_)), "{unmet:?}");
        let refused = Made::Refused { why: "no".into(), is_wrong: false };
        let refused = judged(4, refused, Condition::None);
        assert!(matches!(refused, Outcome::Told(Response::Written { .. })), "{refused:?}");
    }
}
