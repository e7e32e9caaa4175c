//! Which classic mistake a counterexample looks like.
//!
//! Promises: a hint that is worth giving can be tried, so each is: the module is asked a few more
//! folds that come out in one way only if it makes this mistake. There is no hint where nothing is
//! recognised, or where the module behaves otherwise.

use serde_json::Value as Json;

use crate::case::{Values, dot, usual_type};
use crate::dice::Dice;
use crate::finding::{Finding, Law};
use crate::mutate::grow;
use crate::probe::probe;
use crate::subject::{Answer, Failure, Item, Limit, Outcome, Sibling, Subject};

/// Results of this length and more may have been cut; shorter ones are short.
const MIN_CUT_BYTES: usize = 4;

const LOOP: &str = "a loop without end, or work that grows much faster than its input; \
    bound every loop by the size of what it reads";
const MEMORY: &str = "memory that grows without end, or a buffer of a size that the input claims; \
    allocate no more than the input is long";
const STACK: &str = "a recursion without end, or one as deep as its input; \
    use a loop, or bound the depth";
const OUTPUT: &str = "an output much larger than its inputs; \
    keep what is folded about as large as what went in";
const TRAP: &str = "a panic on some number or combination of siblings (an index, an unwrap, a \
    division); return an error for what may happen, and write the merge for any number of siblings";
const TRAP_ALONE: &str = "a panic on a value that clients may write (an index, an unwrap, a \
    division); return an error for what may happen";
const PARSER: &str = "an output in another form than the inputs; \
    what a fold gives comes back as a sibling, so write what you read";
const CONCATENATION: &str = "values put one after the other; \
    repeats and order must not show: join sets, not lists";
const SUM: &str = "a sum: what arrives twice is counted twice; \
    keep a count for each writer, as pn-counter does";
const MEAN: &str = "a mean: it depends on how often and in which groups values arrive; \
    keep what it is made of (each reading under its own name), and take the mean when it is read";
const FLOATS: &str = "floats added up in the order of arrival: (0.1 + 0.2) + 0.3 is not \
    0.1 + (0.2 + 0.3); sort before adding, or count in integers";
const DUPLICATES: &str = "a union that keeps duplicates; \
    keep each element once, in an order of its own";
const ARRIVAL: &str = "the same elements in another order: they are listed as they arrived, or as \
    a hash map has them; sort them, or use an ordered map";
const SPELLING: &str = "equal values in other bytes: names in the order in which they arrived, or as a \
    hash map has them, or spaces; write what was read in one way, with names sorted";
const TIE: &str = "last write wins without a tie-break; \
    of two versions with one written-at, take the one with the greater dot";
const FIRST: &str = "of versions that it takes for equal, whichever comes first (or last) in the list \
    wins; choose by something of their own, at last by written-at, then dot";
const CUT: &str = "a result that is cut to a maximum length: what is cut off comes back with the \
    next sibling; refuse what is too long, or keep the least elements, whole";
const TOMBSTONE: &str = "deletions that are ignored, though their time is not: a fold carries the \
    newest written-at of all its inputs, deletions too; let a deletion win or lose like any version";
const PAST: &str = "an operation that forgets part of the state that it was made from; \
    every operation must leave a state that includes the one before";

/// What a module makes of other siblings than those of the finding.
struct Tried<'a> {
    subject: &'a dyn Subject,
    item: &'a Item,
}

/// A value, or none for a deletion, and when it was written.
type Version<'a> = (Option<&'a [u8]>, u64);

impl Tried<'_> {
    fn siblings(versions: &[Version<'_>]) -> Vec<Sibling> {
        let versions = versions.iter().enumerate();
        versions
            .map(|(place, (value, written_at_us))| Sibling {
                value: value.map(<[u8]>::to_vec),
                content_type: usual_type(*value),
                written_at_us: *written_at_us,
                dot: dot(place, 1),
            })
            .collect()
    }

    fn fold(&self, versions: &[Version<'_>]) -> Answer {
        let siblings = Self::siblings(versions);
        let siblings: Vec<&Sibling> = siblings.iter().collect();
        self.subject.fold(self.item, &siblings)
    }

    /// What becomes of these values, written at one time.
    fn values(&self, values: &[&[u8]]) -> Option<Vec<u8>> {
        let versions: Vec<Version<'_>> = values.iter().map(|value| (Some(*value), 1)).collect();
        match self.fold(&versions) {
            Ok(Outcome::Merged(value)) => Some(value),
            _ => None,
        }
    }
}

fn merged(answer: &Answer) -> Option<&[u8]> {
    match answer {
        Ok(Outcome::Merged(value)) => Some(value),
        _ => None,
    }
}

/// The mistake that the finding looks like, and that the module makes.
pub(crate) fn hint(subject: &dyn Subject, item: &Item, finding: &Finding) -> Option<&'static str> {
    let tried = Tried { subject, item };
    let answers = [&finding.right.answer, &finding.left.answer];
    let failure = answers.into_iter().find_map(|answer| answer.as_ref().err());
    if let Some(failure) = failure {
        return failed(&tried, finding, failure);
    }
    let (left, right) = (merged(&finding.left.answer), merged(&finding.right.answer));
    let values: Vec<&[u8]> =
        finding.siblings.iter().filter_map(|sibling| sibling.value.as_deref()).collect();
    let both = left.zip(right);
    let json = both.and_then(|(left, right)| {
        let parse = |value| serde_json::from_slice::<Json>(value).ok();
        Some((parse(left)?, parse(right)?))
    });
    if finding.law == Law::DataType {
        return finding.left.formula.contains("apply(").then_some(PAST);
    }
    averages(&tried, &values)
        .or_else(|| concatenates(&tried, &values))
        .or_else(|| both.and_then(|(left, right)| last_digits(left, right)))
        .or_else(|| counts(&tried, &values))
        .or_else(|| both.and_then(|(left, right)| cut(&tried, left, right, &values)))
        .or_else(|| both.and_then(|(left, right)| reordered(left, right)))
        .or_else(|| json.as_ref().and_then(|(left, right)| lists(left, right)))
        .or_else(|| chosen(&tried, finding))
}

/// The same of calls that gave nothing.
fn failed(tried: &Tried<'_>, finding: &Finding, failure: &Failure) -> Option<&'static str> {
    match failure {
        Failure::Limit(Limit::Fuel, _) => Some(LOOP),
        Failure::Limit(Limit::Memory, _) => Some(MEMORY),
        Failure::Limit(Limit::Stack, _) => Some(STACK),
        Failure::Limit(Limit::Output, _) => Some(OUTPUT),
        // What came out was not what the contract says.
        Failure::Trapped(text) if text.starts_with("broke") => None,
        Failure::Trapped(_) if finding.siblings.len() < 2 => Some(TRAP_ALONE),
        Failure::Trapped(_) => Some(TRAP),
        Failure::Refused(_) => {
            let given = merged(&finding.left.answer)?;
            let again = tried.fold(&[(Some(given), 1)]);
            matches!(again, Err(Failure::Refused(_))).then_some(PARSER)
        }
        Failure::Unavailable(_) => None,
    }
}

/// Twice the same value gives it twice, one after the other.
fn concatenates(tried: &Tried<'_>, values: &[&[u8]]) -> Option<&'static str> {
    let value = values.iter().find(|value| !value.is_empty())?;
    let twice = tried.values(&[value, value])?;
    let is_both = twice.len() >= 2 * value.len()
        && twice.len() <= 2 * value.len() + 1
        && twice.starts_with(value)
        && twice.ends_with(value);
    is_both.then_some(CONCATENATION)
}

/// Every number in a document.
fn all_numbers(json: &Json, found: &mut Vec<f64>) {
    match json {
        Json::Number(number) => found.extend(number.as_f64()),
        Json::Object(fields) => fields.values().for_each(|field| all_numbers(field, found)),
        Json::Array(items) => items.iter().for_each(|item| all_numbers(item, found)),
        _ => {}
    }
}

fn numbers_of(value: &[u8]) -> Vec<f64> {
    let mut found = Vec::new();
    if let Ok(json) = serde_json::from_slice(value) {
        all_numbers(&json, &mut found);
    }
    found
}

/// A value that is there once, twice and three times gives a number that grows by as much each time.
fn counts(tried: &Tried<'_>, values: &[&[u8]]) -> Option<&'static str> {
    values.iter().find_map(|value| {
        let times = |count| Some(numbers_of(&tried.values(&vec![*value; count])?));
        let (one, two, three) = (times(1)?, times(2)?, times(3)?);
        let grows = one.iter().zip(&two).zip(&three).any(|((one, two), three)| {
            let step = two - one;
            step != 0.0 && (three - two - step).abs() <= step.abs() * 1e-9
        });
        (grows && one.len() == three.len()).then_some(SUM)
    })
}

/// A value, and the same with larger numbers, give the numbers in the middle between them.
fn averages(tried: &Tried<'_>, values: &[&[u8]]) -> Option<&'static str> {
    const MORE: f64 = 100.0;
    let is_mean = |value: &&[u8]| {
        let mut json = serde_json::from_slice::<Json>(value).ok()?;
        raise(&mut json, MORE);
        let folded = tried.values(&[value, json.to_string().as_bytes()])?;
        let (before, after) = (numbers_of(value), numbers_of(&folded));
        let mut places = before.iter().zip(&after);
        // A whole number is rounded.
        let is_middle = places.any(|(one, folded)| (one + MORE / 2.0 - folded).abs() < 1.0);
        Some(before.len() == after.len() && is_middle)
    };
    let mut values = values.iter();
    values.any(|value| is_mean(value) == Some(true)).then_some(MEAN)
}

/// Makes every number in a document larger, whole ones by a whole number.
fn raise(json: &mut Json, by: f64) {
    match json {
        Json::Number(number) => {
            let whole = number.as_i64().and_then(|whole| whole.checked_add(by as i64));
            let raised = whole.map(Json::from);
            *json = raised.unwrap_or_else(|| Json::from(number.as_f64().unwrap_or(0.0) + by));
        }
        Json::Array(items) => items.iter_mut().for_each(|item| raise(item, by)),
        Json::Object(fields) => fields.values_mut().for_each(|field| raise(field, by)),
        _ => {}
    }
}

/// Both are JSON with one number that differs in its last digits only, which a
/// reader of floats may not even see.
fn last_digits(left: &[u8], right: &[u8]) -> Option<&'static str> {
    let start = left.iter().zip(right).take_while(|(one, other)| one == other);
    let start = start.count();
    let token = |value: &[u8]| -> Option<(f64, bool)> {
        let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'-' | b'+');
        let before = value[..start].iter().rev().take_while(|byte| is_digit(byte));
        let after = value[start..].iter().take_while(|byte| is_digit(byte));
        let (from, to) = (start - before.count(), start + after.count());
        let text = std::str::from_utf8(&value[from..to]).ok()?;
        Some((text.parse().ok()?, text.contains(['.', 'e'])))
    };
    let ((one, is_float), (other, is_other_float)) = (token(left)?, token(right)?);
    let is_near = (one - other).abs() <= one.abs().max(other.abs()) * 1e-9;
    // Two large whole numbers are near, too: times, for one.
    (one != other && is_near && (is_float || is_other_float)).then_some(FLOATS)
}

/// Elements of the first two lists that differ, as texts.
fn lists_that_differ(left: &Json, right: &Json) -> Option<(Vec<String>, Vec<String>)> {
    let texts = |items: &[Json]| items.iter().map(Json::to_string).collect();
    match (left, right) {
        (Json::Array(left), Json::Array(right)) if left != right => {
            Some((texts(left), texts(right)))
        }
        (Json::Object(left), Json::Object(right)) => left
            .iter()
            .filter_map(|(name, field)| Some((field, right.get(name)?)))
            .find_map(|(left, right)| lists_that_differ(left, right)),
        _ => None,
    }
}

/// Both are the same lines or words in another order.
fn reordered(left: &[u8], right: &[u8]) -> Option<&'static str> {
    let parts = |value: &[u8], between: u8| {
        let mut parts: Vec<Vec<u8>> =
            value.split(|byte| *byte == between).map(Into::into).collect();
        parts.sort();
        parts
    };
    let is_json = serde_json::from_slice::<Json>(left).is_ok();
    let is_moved = |between: &u8| parts(left, *between) == parts(right, *between);
    (!is_json && b"\n ,;".iter().any(is_moved)).then_some(ARRIVAL)
}

fn lists(left: &Json, right: &Json) -> Option<&'static str> {
    if left == right {
        // The same document in other bytes.
        return Some(SPELLING);
    }
    let (mut left, mut right) = lists_that_differ(left, right)?;
    left.sort();
    right.sort();
    if left == right {
        return Some(ARRIVAL);
    }
    left.dedup();
    right.dedup();
    (left == right).then_some(DUPLICATES)
}

/// Both results are inputs, so the module chooses, and chooses wrongly.
fn chosen(tried: &Tried<'_>, finding: &Finding) -> Option<&'static str> {
    let choice = |answer: &Answer| match answer {
        Ok(Outcome::Merged(value)) => Some(Some(value.clone())),
        Ok(Outcome::Deleted) => Some(None),
        _ => None,
    };
    let is_input = |value: &Option<Vec<u8>>| finding.siblings.iter().any(|one| one.value == *value);
    let left = choice(&finding.left.answer).filter(is_input)?;
    let right = choice(&finding.right.answer).filter(is_input)?;
    if finding.law != Law::OrderFree {
        return ignores_deletes(tried, finding);
    }
    let (one, other) = (left.as_deref(), right.as_deref());
    // Who wins of the two, by place and by time: of each pair of times, in both orders.
    let wins = |first: Version<'_>, second: Version<'_>| choice(&tried.fold(&[first, second]));
    let is = |won: Option<Option<Vec<u8>>>, version: Option<&[u8]>| {
        won.is_some_and(|won| won.as_deref() == version)
    };
    let newest_wins = is(wins((one, 1), (other, 2)), other)
        && is(wins((other, 2), (one, 1)), other)
        && is(wins((one, 2), (other, 1)), one)
        && is(wins((other, 1), (one, 2)), one);
    let place_wins = [[one, other], [other, one]].map(|[first, second]| {
        let times = [(1, 2), (2, 1), (1, 1)];
        let all = |wanted| {
            let mut times = times.iter();
            times.all(|(at, later)| is(wins((first, *at), (second, *later)), wanted))
        };
        (all(first), all(second))
    });
    match place_wins {
        _ if newest_wins => Some(TIE),
        [(true, _), (true, _)] | [(_, true), (_, true)] => Some(FIRST),
        _ => None,
    }
}

/// Without the deletions all is well.
fn ignores_deletes(tried: &Tried<'_>, finding: &Finding) -> Option<&'static str> {
    let live = finding.siblings.iter().filter(|one| one.value.is_some());
    let live: Vec<Sibling> = live.cloned().collect();
    if live.is_empty() || live.len() == finding.siblings.len() {
        return None;
    }
    let values = Values { item: tried.item.clone(), siblings: live, is_large: false };
    probe(tried.subject, &values).is_ok().then_some(TOMBSTONE)
}

/// Both have one length, and so has what comes of values that are much longer. A document that is
/// whole has not been cut.
fn cut(tried: &Tried<'_>, left: &[u8], right: &[u8], values: &[&[u8]]) -> Option<&'static str> {
    if left.len() != right.len() || left.len() < MIN_CUT_BYTES {
        return None;
    }
    let mut dice = Dice::new(1);
    let longer: Vec<Vec<u8>> = [4, 8]
        .into_iter()
        .zip(values.iter().cycle())
        .map(|(times, value)| grow(&mut dice, value, times * left.len() + 64))
        .collect();
    let longer: Vec<&[u8]> = longer.iter().map(Vec::as_slice).collect();
    let is_longer = longer.iter().all(|value| value.len() > left.len());
    let folded = tried.values(&longer)?;
    let is_whole = serde_json::from_slice::<Json>(&folded).is_ok();
    (is_longer && !is_whole && folded.len() == left.len()).then_some(CUT)
}
