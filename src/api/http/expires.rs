//! Parses expiry times of items and access keys: a duration such as `30d`, an RFC 3339 timestamp,
//! or `never`. A write of an item can also `keep` its expiry.
//!
//! Rejects times in the past, numbers without a unit, and times so far ahead that the client has
//! probably confused milliseconds with seconds.

use std::borrow::Cow;

use hyper::HeaderMap;
use kinfold_causality::expiry::{MAX_TTL_MS, NEVER_EXPIRES_US, RequestedExpiry};
use kinfold_causality::{duration, timestamp};
use kinfold_node::Node;

use crate::path::truncate;
use crate::problem::Problem;
use crate::query::Query;
use crate::{headers, idempotency};

/// The query parameter that sets a written item's expiry.
pub const EXPIRES_PARAM: &str = "expires";

/// Parses an expiry relative to `now_us`. Returns microseconds since the Unix epoch, or
/// [`NEVER_EXPIRES_US`].
pub fn parse(text: &str, now_us: u64) -> Result<u64, Problem> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("never") {
        return Ok(NEVER_EXPIRES_US);
    }
    let expiry_error = |reason: &str| {
        Problem::bad_request(format_args!(
            "expires is {:?}, {reason}; write a duration with its unit, like 30d or 15min, a \
             time like 2027-01-31T12:00:00Z, or never",
            truncate(text)
        ))
    };
    let expires_at_us = match duration::parse_ms(text) {
        Some(duration_ms) => now_us.saturating_add(duration_ms.saturating_mul(1_000)),
        None => parse_timestamp(text).ok_or_else(|| {
            let hint = duration::SYNTAX_HINT;
            expiry_error(&format!("which is neither a duration nor a time (in a duration, {hint})"))
        })?,
    };
    match expires_at_us.checked_sub(now_us) {
        None | Some(0) => Err(expiry_error("which is in the past")),
        Some(ttl_us) if ttl_us / 1_000 > MAX_TTL_MS => {
            Err(expiry_error("more than a hundred years ahead"))
        }
        Some(_) => Ok(expires_at_us),
    }
}

/// Parses an RFC 3339 timestamp into Unix microseconds, assuming UTC if it has no offset. Returns
/// `None` if it is invalid.
pub fn parse_timestamp(text: &str) -> Option<u64> {
    // Restore the `+` of the UTC offset: an unescaped `+` in a query string is decoded as a space.
    let text = match text.rsplit_once(' ') {
        Some((time, offset)) if time.contains('T') => Cow::Owned(format!("{time}+{offset}")),
        _ => Cow::Borrowed(text),
    };
    timestamp::parse(&text)
}

/// Returns a write's `expires` parameter, raw if it is present, and parsed.
pub fn from_request<'a>(
    node: &Node,
    query: &'a Query,
    headers: &HeaderMap,
) -> Result<(Option<&'a str>, RequestedExpiry), Problem> {
    if headers.contains_key(headers::EXPIRES) {
        return Err(Problem::bad_request(
            "Kinfold-Expires is a response header; set a write's TTL with ?expires=30d",
        ));
    }
    let Some(text) = query.get(EXPIRES_PARAM) else { return Ok((None, RequestedExpiry::Default)) };
    parse_item_expiry(node, Some(text)).map(|expires| (Some(text), expires)).map_err(|problem| {
        if idempotency::may_be_retry(headers) && has_passed(node, text) {
            problem.with_unknown_outcome()
        } else {
            problem
        }
    })
}

/// Returns whether an expiry is a time in the past. An earlier attempt of its write may have been valid.
pub fn has_passed(node: &Node, text: &str) -> bool {
    parse_timestamp(text.trim()).is_some_and(|time_us| time_us <= node.cluster.cluster_time_us())
}

/// Parses the `expires` of a write to an item.
pub fn parse_item_expiry(node: &Node, text: Option<&str>) -> Result<RequestedExpiry, Problem> {
    match text {
        None => Ok(RequestedExpiry::Default),
        Some(text) if text.trim().eq_ignore_ascii_case("keep") => Ok(RequestedExpiry::Keep),
        Some(text) => parse(text, node.cluster.cluster_time_us()).map(RequestedExpiry::At),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: u64 = 86_400_000_000;
    /// The current time in these tests: 2026-12-20T00:00:00Z.
    const NOW_US: u64 = 1_797_724_800_000_000;

    #[test]
    fn parses_durations_timestamps_and_never() {
        for (text, expected) in [
            ("30d", NOW_US + 30 * DAY_US),
            ("30 Days", NOW_US + 30 * DAY_US),
            (" 24h ", NOW_US + DAY_US),
            ("never", NEVER_EXPIRES_US),
            ("NEVER", NEVER_EXPIRES_US),
            ("2026-12-21T00:00:00Z", NOW_US + DAY_US),
            ("2026-12-21t00:00:00z", NOW_US + DAY_US),
            ("2026-12-21T00:00:00.000000+00:00", NOW_US + DAY_US),
            ("2026-12-21T01:30:00+01:30", NOW_US + DAY_US),
            ("2026-12-21T01:30:00 01:30", NOW_US + DAY_US),
            ("2026-12-20T19:00:00-05:00", NOW_US + DAY_US),
            ("2026-12-21 00:00:00", NOW_US + DAY_US),
            ("2026-12-21T00:00:00", NOW_US + DAY_US),
        ] {
            assert_eq!(parse(text, NOW_US).ok(), Some(expected), "{text}");
        }
    }

    #[test]
    fn invalid_or_implausible_expiry_is_rejected() {
        for text in [
            "",
            "30",
            "1797724800",
            "1797724800000",
            "5M",
            "-1d",
            "0s",
            "tomorrow",
            "2026-12-20T00:00:00Z",
            "2020-01-01T00:00:00Z",
            "58937-01-01T00:00:00Z",
            "2199-01-01T00:00:00Z",
            "200y",
            "99999999999999999999d",
        ] {
            let expiry_error = parse(text, NOW_US).expect_err(text);
            assert!(format!("{expiry_error:?}").contains("30d"), "{text}: {expiry_error:?}");
        }
    }
}
