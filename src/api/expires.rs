//! Parses expiry times of items and access keys: a duration such as `30d`, an RFC 3339 timestamp,
//! or `never`.
//!
//! Rejects times in the past, numbers without a unit, and times so far ahead that the client has
//! probably confused milliseconds with seconds.

use std::borrow::Cow;
use std::time::UNIX_EPOCH;

use hyper::HeaderMap;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::headers;
use super::path::shorten;
use super::problem::Problem;
use super::query::Query;
use crate::node::Node;
use crate::protocol::expiry::{self, MAX_EXPIRE_AFTER_MS, NEVER_US};

/// The query parameter that sets a written item's expiry.
pub const EXPIRES: &str = "expires";

/// Parses an expiry relative to `now_us`. Returns microseconds since the Unix epoch, or
/// [`NEVER_EXPIRES_US`].
pub fn of_text(text: &str, now_us: u64) -> Result<u64, Problem> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("never") {
        return Ok(NEVER_US);
    }
    let refused = |why: &str| {
        Problem::bad_request(format_args!(
            "expires is {:?}, {why}; write a span with its unit, like 30d or 15min, a time like \
             2027-01-31T12:00:00Z, or never",
            shorten(text)
        ))
    };
    let ends_us = match expiry::span_ms(text) {
        Some(span_ms) => now_us.saturating_add(span_ms.saturating_mul(1_000)),
        None => point(text).ok_or_else(|| refused("which is neither a span nor a time"))?,
    };
    match ends_us.checked_sub(now_us) {
        None | Some(0) => Err(refused("which has passed")),
        Some(left_us) if left_us / 1_000 > MAX_EXPIRE_AFTER_MS => {
            Err(refused("more than a hundred years ahead"))
        }
        Some(_) => Ok(ends_us),
    }
}

/// Parses an RFC 3339 timestamp into Unix microseconds, assuming UTC if it has no offset. Returns
/// `None` if it is invalid.
pub fn point(text: &str) -> Option<u64> {
    // An unescaped `+` in the UTC offset is decoded as a space in a query string.
    let text = match text.rsplit_once(' ') {
        Some((time, offset)) if time.contains('T') => Cow::Owned(format!("{time}+{offset}")),
        _ => Cow::Borrowed(text),
    };
    if let Ok(time) = OffsetDateTime::parse(&text, &Rfc3339) {
        return u64::try_from(time.unix_timestamp_nanos() / 1_000).ok();
    }
    let time = humantime::parse_rfc3339_weak(&text).ok()?;
    let since = time.duration_since(UNIX_EPOCH).ok()?;
    u64::try_from(since.as_micros()).ok()
}

/// Returns a write's `expires` parameter, both raw and parsed, or `None` if it is absent.
pub fn of_write<'a>(
    service: &Node,
    query: &'a Query,
    headers: &HeaderMap,
) -> Result<Option<(&'a str, u64)>, Problem> {
    if headers.contains_key(headers::EXPIRES) {
        return Err(Problem::bad_request(
            "Kinfold-Expires is a header of answers; a write says ?expires=30d",
        ));
    }
    query.get(EXPIRES).map(|text| checked(service, text)).transpose()
}

/// Parses an expiry. Fails unless every node in the cluster supports TTL.
pub fn checked<'a>(service: &Node, text: &'a str) -> Result<(&'a str, u64), Problem> {
    service.offers("items that expire")?;
    Ok((text, of_text(text, service.shared_us())?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_US: u64 = 86_400_000_000;
    /// 2026-12-20T00:00:00Z
    const NOW_US: u64 = 1_797_724_800_000_000;

    #[test]
    fn ends_are_read_as_they_are_written() {
        for (text, expected) in [
            ("30d", NOW_US + 30 * DAY_US),
            ("30 Days", NOW_US + 30 * DAY_US),
            (" 24h ", NOW_US + DAY_US),
            ("never", NEVER_US),
            ("NEVER", NEVER_US),
            ("2026-12-21T00:00:00Z", NOW_US + DAY_US),
            ("2026-12-21t00:00:00z", NOW_US + DAY_US),
            ("2026-12-21T00:00:00.000000+00:00", NOW_US + DAY_US),
            ("2026-12-21T01:30:00+01:30", NOW_US + DAY_US),
            ("2026-12-21T01:30:00 01:30", NOW_US + DAY_US),
            ("2026-12-20T19:00:00-05:00", NOW_US + DAY_US),
            ("2026-12-21 00:00:00", NOW_US + DAY_US),
            ("2026-12-21T00:00:00", NOW_US + DAY_US),
        ] {
            assert_eq!(of_text(text, NOW_US).ok(), Some(expected), "{text}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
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
            let refused = of_text(text, NOW_US).expect_err(text);
            assert!(format!("{refused:?}").contains("30d"), "{text}: {refused:?}");
        }
    }
}
