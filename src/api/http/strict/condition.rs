//! Parses the preconditions of strict requests: `If-Match`, `If-None-Match` and the context from an
//! earlier read.
//!
//! Guarantees: all of a request's preconditions must hold. ETags are compared as in RFC 9110, so a
//! weak ETag or another item's ETag never satisfies `If-Match`. Malformed preconditions are
//! rejected, never ignored.

use hyper::HeaderMap;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use kinfold_causality::context::Context;
use kinfold_causality::id::ItemKey;
use kinfold_protocol::strict_tables::conversions;
use kinfold_strict::request::{Condition, Version};

use crate::etag::EntityTag;
use crate::headers::HeaderFlags;
use crate::problem::{ErrorCode, Problem};
use crate::{ApiRequest, context_token, path};
pub use kinfold_protocol::strict_tables::conversions::version_to_context;

/// Converts the context token from an earlier read into the condition that the item is unchanged
/// since that read.
fn condition_from_context(read_context: &Context) -> Result<Condition, Problem> {
    let version = conversions::version_from_context(read_context);
    if version_to_context(version) != *read_context {
        return Err(Problem::new(
            ErrorCode::InvalidContext,
            "the Kinfold-Context of this request does not come from a strict table; GET the item, \
             and send the one that comes with it",
        ));
    }
    Ok(match version {
        Some(version) => Condition::VersionIn(vec![version]),
        None => Condition::Absent,
    })
}

/// Returns the conjunction of two conditions.
fn intersect(first: Condition, other: Condition) -> Condition {
    match (first, other) {
        (Condition::None, condition) | (condition, Condition::None) => condition,
        (Condition::Absent, Condition::Absent) => Condition::Absent,
        // The conditions contradict each other, so return an empty list of allowed item versions,
        // which never matches.
        (Condition::Absent, _) | (_, Condition::Absent) => Condition::VersionIn(Vec::new()),
        (Condition::Exists, stricter_condition) | (stricter_condition, Condition::Exists) => {
            stricter_condition
        }
        (Condition::VersionIn(mut versions), Condition::VersionIn(other_versions)) => {
            versions.retain(|version| other_versions.contains(version));
            Condition::VersionIn(versions)
        }
    }
}

/// The combined precondition of a write.
#[derive(Clone, Debug)]
pub struct Precondition {
    pub condition: Condition,
    /// Whether `If-Match` contains a weak ETag, which the error message then points out.
    pub has_weak_etag: bool,
}

impl Default for Precondition {
    fn default() -> Self {
        Precondition { condition: Condition::None, has_weak_etag: false }
    }
}

/// A request's causal context and unparsed `If-Match` and `If-None-Match` values. A header's list
/// is empty if the request lacks that header.
#[derive(Default)]
pub struct RawPreconditions<'a> {
    pub read_context: Option<Context>,
    pub if_match: Vec<&'a [u8]>,
    pub if_none_match: Vec<&'a [u8]>,
}

impl<'a> RawPreconditions<'a> {
    /// Collects the preconditions from a request's headers.
    pub fn from_request(request: &ApiRequest<'a>, key: &ItemKey) -> Result<Self, Problem> {
        let parts = request.parts;
        let (header_flags, headers) = (request.header_flags, &parts.headers);
        let read_context = context_token::from_headers(header_flags, headers, key)?;
        if !header_flags.has(HeaderFlags::PRECONDITION) {
            return Ok(RawPreconditions { read_context, ..RawPreconditions::default() });
        }
        reject_if_unmodified_since(headers)?;
        Ok(RawPreconditions {
            read_context,
            if_match: header_values(headers, &IF_MATCH),
            if_none_match: header_values(headers, &IF_NONE_MATCH),
        })
    }
}

/// Returns all values of a header, in order.
fn header_values<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Vec<&'a [u8]> {
    let values = headers.get_all(name).iter();
    values.map(|value| value.as_bytes()).collect()
}

impl Precondition {
    /// Parses and combines a write's preconditions for the item `key`.
    pub fn new(raw: &RawPreconditions<'_>, key: &ItemKey) -> Result<Self, Problem> {
        let read_context = raw.read_context.as_ref().map(condition_from_context).transpose()?;
        let mut precondition = Precondition {
            condition: read_context.unwrap_or(Condition::None),
            has_weak_etag: false,
        };
        if let Some(if_match) = IfMatch::new(&raw.if_match, key)? {
            precondition.has_weak_etag = if_match.has_weak_etag;
            precondition.condition = intersect(precondition.condition, if_match.condition());
        }
        if !raw.if_none_match.is_empty() {
            if EtagToken::parse_list(&raw.if_none_match).ne([EtagToken::Any]) {
                return Err(Problem::bad_request(
                    "If-None-Match of a write is *, without quotes: write only if there is no such \
                     item. To replace what you have read, send its ETag as If-Match",
                ));
            }
            precondition.condition = intersect(precondition.condition, Condition::Absent);
        }
        if let Condition::VersionIn(versions) = &mut precondition.condition {
            versions.sort_unstable();
            versions.dedup();
        }
        Ok(precondition)
    }

    /// Encodes the condition deterministically, for the write's idempotency fingerprint.
    pub fn to_bytes(&self) -> Vec<u8> {
        match &self.condition {
            Condition::None => Vec::new(),
            Condition::Exists => b"exists".to_vec(),
            Condition::Absent => b"absent".to_vec(),
            Condition::VersionIn(versions) => {
                let versions = versions.iter().flat_map(|version| version.0.to_be_bytes());
                b"is".iter().copied().chain(versions).collect()
            }
        }
    }
}

/// Parses the `If-Match` header of a read. Returns `None` if it is absent.
pub fn parse_if_match(request: &ApiRequest<'_>, key: &ItemKey) -> Result<Option<IfMatch>, Problem> {
    if !request.header_flags.has(HeaderFlags::PRECONDITION) {
        return Ok(None);
    }
    reject_if_unmodified_since(&request.parts.headers)?;
    IfMatch::new(&header_values(&request.parts.headers, &IF_MATCH), key)
}

/// A parsed `If-Match` header.
#[derive(Debug, Default)]
pub struct IfMatch {
    is_wildcard: bool,
    pub has_weak_etag: bool,
    versions: Vec<Version>,
}

impl IfMatch {
    /// Parses `If-Match` header values. Returns `None` if there are none.
    fn new(values: &[&[u8]], key: &ItemKey) -> Result<Option<Self>, Problem> {
        if values.is_empty() {
            return Ok(None);
        }
        let mut if_match = IfMatch::default();
        let mut etags = EtagToken::parse_list(values).peekable();
        if etags.peek().is_none() {
            return Err(Problem::bad_request(
                "If-Match is empty; send the ETag of a response, or *",
            ));
        }
        for etag in etags {
            match etag {
                EtagToken::Any => if_match.is_wildcard = true,
                EtagToken::Weak => if_match.has_weak_etag = true,
                // An ETag from another item or server is valid but never matches.
                EtagToken::Strong(etag) => {
                    if_match.versions.extend(EntityTag::parse_version(key, etag))
                }
                // Accept an unquoted ETag, because command-line shells often strip the quotes.
                EtagToken::Unquoted(text) => match EntityTag::parse_version(key, text) {
                    Some(version) => if_match.versions.push(version),
                    None => {
                        let text = String::from_utf8_lossy(text);
                        return Err(Problem::bad_request(format_args!(
                            "If-Match has {:?}, which is not an entity tag; send the ETag of a \
                             response, with its quotes",
                            path::truncate(&text)
                        )));
                    }
                },
            }
        }
        Ok(Some(if_match))
    }

    fn condition(self) -> Condition {
        if self.is_wildcard { Condition::Exists } else { Condition::VersionIn(self.versions) }
    }

    /// Returns true if an item with this version satisfies the header.
    pub fn matches(&self, version: Version) -> bool {
        self.is_wildcard || self.versions.contains(&version)
    }
}

/// Rejects `If-Unmodified-Since`, whose one-second resolution cannot distinguish writes.
fn reject_if_unmodified_since(headers: &HeaderMap) -> Result<(), Problem> {
    if headers.contains_key(IF_UNMODIFIED_SINCE) {
        Err(Problem::bad_request(
            "If-Unmodified-Since is not supported, since an item can change twice in a second; \
             send the ETag that you read as If-Match",
        ))
    } else {
        Ok(())
    }
}

/// One element of an `If-Match` or `If-None-Match` list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EtagToken<'a> {
    Any,
    Weak,
    /// A strong ETag, including its quotes.
    Strong(&'a [u8]),
    /// A value without quotes, which may be an ETag whose quotes were stripped.
    Unquoted(&'a [u8]),
}

impl<'a> EtagToken<'a> {
    /// Parses the list lazily, because in a batch it can be as long as the request body.
    fn parse_list(values: &[&'a [u8]]) -> impl Iterator<Item = Self> {
        let parse = |value: &'a [u8]| {
            std::iter::successors(Self::parse_next(value), |&(_, rest)| Self::parse_next(rest))
        };
        values.iter().copied().flat_map(parse).map(|(etag, _)| etag)
    }

    /// Parses the first list element and returns it with the remaining input, or `None` at the end.
    /// Quoted ETags may contain commas.
    fn parse_next(text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let start = text.iter().position(|byte| !matches!(byte, b' ' | b'\t' | b','))?;
        let text = &text[start..];
        let (is_weak, quoted) = match text.strip_prefix(b"W/") {
            Some(rest) if rest.starts_with(b"\"") => (true, rest),
            _ => (false, text),
        };
        let closing_quote_index = quoted.iter().skip(1).position(|byte| *byte == b'"');
        if let (b'"', Some(closing_quote_index)) = (quoted[0], closing_quote_index) {
            let (etag, rest) = quoted.split_at(closing_quote_index + 2);
            let etag = if is_weak { EtagToken::Weak } else { EtagToken::Strong(etag) };
            return Some((etag, rest));
        }
        let end = text.iter().position(|byte| *byte == b',');
        let (unquoted, rest) = text.split_at(end.unwrap_or(text.len()));
        let etag = match unquoted.trim_ascii() {
            b"*" => EtagToken::Any,
            unquoted => EtagToken::Unquoted(unquoted),
        };
        Some((etag, rest))
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::{NodeId, TableId};

    use super::*;

    #[test]
    fn parses_strong_weak_unquoted_and_wildcard_etags() {
        let etags = |values: &[&'static str]| {
            let values: Vec<&[u8]> = values.iter().map(|value| value.as_bytes()).collect();
            EtagToken::parse_list(&values).collect::<Vec<_>>()
        };
        let expected = [
            EtagToken::Strong(b"\"a,b\""),
            EtagToken::Weak,
            EtagToken::Unquoted(b"d"),
            EtagToken::Any,
            EtagToken::Strong(b"\"\""),
        ];
        assert_eq!(etags(&["\"a,b\" , W/\"c\",d", "*", ",, \"\""]), expected);
        assert!(etags(&["", " , "]).is_empty());
        assert_eq!(etags(&["\"open"]), [EtagToken::Unquoted(b"\"open")]);
    }

    #[test]
    fn etag_matches_only_its_own_item() {
        let key = |name: &[u8]| ItemKey::new(TableId(1), name, None);
        let etag = EntityTag::for_version(&key(b"a"), Version(1 << 52));
        let text = etag.as_str().as_bytes();
        let version = Some(Version(1 << 52));
        assert_eq!(EntityTag::parse_version(&key(b"a"), text), version);
        assert_eq!(EntityTag::parse_version(&key(b"a"), &text[1..33]), version);
        assert_eq!(EntityTag::parse_version(&key(b"b"), text), None);
        for other in [&b"\"\""[..], b"", b"\"1\"", &text[1..], &text[..32], "é".as_bytes()] {
            assert_eq!(EntityTag::parse_version(&key(b"a"), other), None);
        }
    }

    #[test]
    fn read_context_becomes_version_condition() {
        for (version, condition) in [
            (None, Condition::Absent),
            (Some(Version(1)), Condition::VersionIn(vec![Version(1)])),
            (Some(Version(77)), Condition::VersionIn(vec![Version(77)])),
        ] {
            assert_eq!(condition_from_context(&version_to_context(version)).ok(), Some(condition));
        }
        let mut other = version_to_context(Some(Version(77)));
        let actor = Actor { node: NodeId(7), epoch: Epoch(7) };
        other.add(Dot { actor, counter: 1 }, 7);
        assert!(condition_from_context(&other).is_err());
    }

    #[test]
    fn all_conditions_must_hold() {
        let version_in = |versions: &[u64]| {
            Condition::VersionIn(versions.iter().map(|first| Version(*first)).collect())
        };
        let never = || version_in(&[]);
        for (first, other, expected) in [
            (Condition::None, Condition::Absent, Condition::Absent),
            (Condition::Exists, Condition::None, Condition::Exists),
            (Condition::Exists, version_in(&[1]), version_in(&[1])),
            (version_in(&[1, 2]), version_in(&[2, 3]), version_in(&[2])),
            (Condition::Absent, Condition::Exists, never()),
            (version_in(&[1]), Condition::Absent, never()),
        ] {
            assert_eq!(intersect(first.clone(), other.clone()), expected);
            assert_eq!(intersect(other, first), expected);
        }
    }
}
