//! Parses the preconditions of strict requests: `If-Match`, `If-None-Match` and the context from an
//! earlier read.
//!
//! Guarantees: all of a request's preconditions must hold. ETags are compared as in RFC 9110, so a
//! weak ETag or another item's ETag never satisfies `If-Match`. Malformed preconditions are
//! rejected, never ignored.

use hyper::HeaderMap;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};

use super::super::etag::EntityTag;
use super::super::headers::RequestHeaders;
use super::super::problem::{Code, Problem};
use super::super::{Call, path, token};
use crate::protocol::context::Context;
use crate::protocol::groups::forms;
pub use crate::protocol::groups::forms::context;
use crate::protocol::id::ItemKey;
use crate::protocol::strict::request::{Condition, Version};

/// Converts a read's context to the condition that the item is unchanged since that read.
fn of_context(seen: &Context) -> Result<Condition, Problem> {
    let version = forms::version(seen);
    if context(version) != *seen {
        return Err(Problem::new(
            Code::InvalidContext,
            "the Kinfold-Context of this request does not come from a strict table; GET the item, \
             and send the one that comes with it",
        ));
    }
    Ok(match version {
        Some(version) => Condition::Is(vec![version]),
        None => Condition::Absent,
    })
}

/// Returns the conjunction of two conditions.
fn both(one: Condition, other: Condition) -> Condition {
    match (one, other) {
        (Condition::None, only) | (only, Condition::None) => only,
        (Condition::Absent, Condition::Absent) => Condition::Absent,
        // The conditions contradict each other, and an empty version list never matches.
        (Condition::Absent, _) | (_, Condition::Absent) => Condition::Is(Vec::new()),
        (Condition::Exists, there) | (there, Condition::Exists) => there,
        (Condition::Is(mut versions), Condition::Is(others)) => {
            versions.retain(|version| others.contains(version));
            Condition::Is(versions)
        }
    }
}

/// The combined precondition of a write.
#[derive(Clone, Debug)]
pub struct Wish {
    pub condition: Condition,
    /// Whether `If-Match` contains a weak ETag, which the error message then points out.
    pub is_weak: bool,
}

impl Default for Wish {
    fn default() -> Self {
        Wish { condition: Condition::None, is_weak: false }
    }
}

/// A request's context and unparsed conditional headers. A list is empty if its header is absent.
#[derive(Default)]
pub struct Given<'a> {
    pub seen: Option<Context>,
    pub if_match: Vec<&'a [u8]>,
    pub if_none_match: Vec<&'a [u8]>,
}

impl<'a> Given<'a> {
    /// Collects the preconditions from a request's headers.
    pub fn of_request(call: &Call<'a>, key: &ItemKey) -> Result<Self, Problem> {
        let parts = call.parts;
        let (said, headers) = (call.said, &parts.headers);
        let seen = token::of_request(said, headers, key)?;
        if !said.has(RequestHeaders::PRECONDITION) {
            return Ok(Given { seen, ..Given::default() });
        }
        refuse_dates(headers)?;
        Ok(Given {
            seen,
            if_match: all(headers, &IF_MATCH),
            if_none_match: all(headers, &IF_NONE_MATCH),
        })
    }
}

/// Returns all values of a header, in order.
fn all<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Vec<&'a [u8]> {
    let values = headers.get_all(name).iter();
    values.map(|value| value.as_bytes()).collect()
}

impl Wish {
    /// Parses and combines a write's preconditions for the item `key`.
    pub fn new(given: &Given<'_>, key: &ItemKey) -> Result<Self, Problem> {
        let seen = given.seen.as_ref().map(of_context).transpose()?;
        let mut wish = Wish { condition: seen.unwrap_or(Condition::None), is_weak: false };
        if let Some(matching) = Matching::new(&given.if_match, key)? {
            wish.is_weak = matching.is_weak;
            wish.condition = both(wish.condition, matching.condition());
        }
        if !given.if_none_match.is_empty() {
            if Tag::all(&given.if_none_match) != [Tag::Any] {
                return Err(Problem::bad_request(
                    "If-None-Match of a write is *, without quotes: write only if there is no such \
                     item. To replace what you have read, send its ETag as If-Match",
                ));
            }
            wish.condition = both(wish.condition, Condition::Absent);
        }
        if let Condition::Is(versions) = &mut wish.condition {
            versions.sort_unstable();
            versions.dedup();
        }
        Ok(wish)
    }

    /// Encodes the condition deterministically, for the write's idempotency fingerprint.
    pub fn bytes(&self) -> Vec<u8> {
        match &self.condition {
            Condition::None => Vec::new(),
            Condition::Exists => b"exists".to_vec(),
            Condition::Absent => b"absent".to_vec(),
            Condition::Is(versions) => {
                let versions = versions.iter().flat_map(|version| version.0.to_be_bytes());
                b"is".iter().copied().chain(versions).collect()
            }
        }
    }
}

/// Parses the `If-Match` header of a read. Returns `None` if it is absent.
pub fn of_read(call: &Call<'_>, key: &ItemKey) -> Result<Option<Matching>, Problem> {
    if !call.said.has(RequestHeaders::PRECONDITION) {
        return Ok(None);
    }
    refuse_dates(&call.parts.headers)?;
    Matching::new(&all(&call.parts.headers, &IF_MATCH), key)
}

/// A parsed `If-Match` header.
#[derive(Debug, Default)]
pub struct Matching {
    is_any: bool,
    pub is_weak: bool,
    versions: Vec<Version>,
}

impl Matching {
    /// Parses `If-Match` header values. Returns `None` if there are none.
    fn new(values: &[&[u8]], key: &ItemKey) -> Result<Option<Self>, Problem> {
        if values.is_empty() {
            return Ok(None);
        }
        let mut matching = Matching::default();
        let tags = Tag::all(values);
        if tags.is_empty() {
            return Err(Problem::bad_request(
                "If-Match is empty; it has the ETag of an answer, or *",
            ));
        }
        for tag in tags {
            match tag {
                Tag::Any => matching.is_any = true,
                Tag::Weak => matching.is_weak = true,
                // An ETag from another item or server is valid but never matches.
                Tag::Strong(tag) => matching.versions.extend(EntityTag::version_in(key, tag)),
                // Accept an unquoted ETag, because command-line shells often strip the quotes.
                Tag::Bare(text) => match EntityTag::version_in(key, text) {
                    Some(version) => matching.versions.push(version),
                    None => {
                        let text = String::from_utf8_lossy(text);
                        return Err(Problem::bad_request(format_args!(
                            "If-Match has {:?}, which is no entity tag; send the ETag of an answer, \
                             with its quotes",
                            path::shorten(&text)
                        )));
                    }
                },
            }
        }
        Ok(Some(matching))
    }

    fn condition(self) -> Condition {
        match self.is_any {
            true => Condition::Exists,
            false => Condition::Is(self.versions),
        }
    }

    /// Returns true if an item with this version satisfies the header.
    pub fn has(&self, version: Version) -> bool {
        self.is_any || self.versions.contains(&version)
    }
}

/// Rejects `If-Unmodified-Since`, whose one-second resolution cannot distinguish writes.
fn refuse_dates(headers: &HeaderMap) -> Result<(), Problem> {
    match headers.contains_key(IF_UNMODIFIED_SINCE) {
        false => Ok(()),
        true => Err(Problem::bad_request(
            "If-Unmodified-Since is not offered, since an item can change twice in a second; send \
             the ETag that you read as If-Match",
        )),
    }
}

/// One element of an `If-Match` or `If-None-Match` list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Tag<'a> {
    Any,
    Weak,
    /// A strong ETag, including its quotes.
    Strong(&'a [u8]),
    /// A value without quotes, which may be an ETag whose quotes were stripped.
    Bare(&'a [u8]),
}

impl<'a> Tag<'a> {
    fn all(values: &[&'a [u8]]) -> Vec<Self> {
        let mut tags = Vec::new();
        for mut rest in values.iter().copied() {
            while let Some((tag, after)) = Self::first(rest) {
                tags.push(tag);
                rest = after;
            }
        }
        tags
    }

    /// Parses the first list element and returns it with the remaining input, or `None` at the end.
    /// Quoted ETags may contain commas.
    fn first(text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let begin = text.iter().position(|byte| !matches!(byte, b' ' | b'\t' | b','))?;
        let text = &text[begin..];
        let (is_weak, quoted) = match text.strip_prefix(b"W/") {
            Some(rest) if rest.starts_with(b"\"") => (true, rest),
            _ => (false, text),
        };
        let closing = quoted.iter().skip(1).position(|byte| *byte == b'"');
        if let (b'"', Some(closing)) = (quoted[0], closing) {
            let (tag, rest) = quoted.split_at(closing + 2);
            let tag = if is_weak { Tag::Weak } else { Tag::Strong(tag) };
            return Some((tag, rest));
        }
        let end = text.iter().position(|byte| *byte == b',');
        let (bare, rest) = text.split_at(end.unwrap_or(text.len()));
        let tag = match bare.trim_ascii() {
            b"*" => Tag::Any,
            bare => Tag::Bare(bare),
        };
        Some((tag, rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::dot::{Actor, Dot, Epoch};
    use crate::protocol::id::{NodeId, TableId};

    #[test]
    fn tags_are_told_apart_as_they_are_written() {
        let tags = |values: &[&'static str]| {
            let values: Vec<&[u8]> = values.iter().map(|value| value.as_bytes()).collect();
            Tag::all(&values)
        };
        let expected =
            [Tag::Strong(b"\"a,b\""), Tag::Weak, Tag::Bare(b"d"), Tag::Any, Tag::Strong(b"\"\"")];
        assert_eq!(tags(&["\"a,b\" , W/\"c\",d", "*", ",, \"\""]), expected);
        assert!(tags(&["", " , "]).is_empty());
        assert_eq!(tags(&["\"open"]), [Tag::Bare(b"\"open")]);
    }

    #[test]
    fn a_tag_counts_for_its_item_only() {
        let key = |name: &[u8]| ItemKey::new(TableId(1), name, None);
        let tag = EntityTag::of_version(&key(b"a"), Version(1 << 52));
        let text = tag.as_str().as_bytes();
        let version = Some(Version(1 << 52));
        assert_eq!(EntityTag::version_in(&key(b"a"), text), version);
        assert_eq!(EntityTag::version_in(&key(b"a"), &text[1..33]), version);
        assert_eq!(EntityTag::version_in(&key(b"b"), text), None);
        for other in [&b"\"\""[..], b"", b"\"1\"", &text[1..], &text[..32], "é".as_bytes()] {
            assert_eq!(EntityTag::version_in(&key(b"a"), other), None);
        }
    }

    #[test]
    fn what_was_read_is_what_may_be_replaced() {
        for (version, condition) in [
            (None, Condition::Absent),
            (Some(Version(1)), Condition::Is(vec![Version(1)])),
            (Some(Version(77)), Condition::Is(vec![Version(77)])),
        ] {
            assert_eq!(of_context(&context(version)).ok(), Some(condition));
        }
        let mut other = context(Some(Version(77)));
        let actor = Actor { node: NodeId(7), epoch: Epoch(7) };
        other.add(Dot { actor, counter: 1 }, 7);
        assert!(of_context(&other).is_err());
    }

    #[test]
    fn all_conditions_must_hold() {
        let is =
            |versions: &[u64]| Condition::Is(versions.iter().map(|one| Version(*one)).collect());
        let never = || is(&[]);
        for (one, other, both_hold) in [
            (Condition::None, Condition::Absent, Condition::Absent),
            (Condition::Exists, Condition::None, Condition::Exists),
            (Condition::Exists, is(&[1]), is(&[1])),
            (is(&[1, 2]), is(&[2, 3]), is(&[2])),
            (Condition::Absent, Condition::Exists, never()),
            (is(&[1]), Condition::Absent, never()),
        ] {
            assert_eq!(both(one.clone(), other.clone()), both_hold);
            assert_eq!(both(other, one), both_hold);
        }
    }
}
