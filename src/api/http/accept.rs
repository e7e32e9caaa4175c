//! Content negotiation with the `Accept` header (RFC 9110, section 12.5.1).
//!
//! Guarantees: the most specific matching media range determines a type's quality. Ties go to the
//! type offered first. Malformed ranges are skipped, and a header without a valid range is treated
//! as absent. Parameters other than `q` are ignored.

use hyper::HeaderMap;
use hyper::header::{ACCEPT, HeaderValue};
use kinfold_net::headers::media_type;
use mediatype::names::{_STAR, Q};
use mediatype::{MediaType, MediaTypeList, ReadParams};

/// Maximum number of media ranges parsed. Browsers send fewer than ten.
const MAX_MEDIA_RANGES: usize = 64;

/// Returns each valid media range with its q-value.
fn parse_ranges(headers: &HeaderMap) -> Vec<(MediaType<'_>, f32)> {
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges = values.flat_map(MediaTypeList::new).flatten().filter_map(|range| {
        let quality = range.get_param(Q).map_or(Some(1.0), |value| value.as_str().parse().ok())?;
        let is_valid =
            (0.0..=1.0).contains(&quality) && (range.ty != _STAR || range.subty == _STAR);
        is_valid.then_some((range, quality))
    });
    ranges.take(MAX_MEDIA_RANGES).collect()
}

/// Returns the q-value of the most specific range that matches `content_type`, or `None` if none
/// matches.
fn quality(ranges: &[(MediaType<'_>, f32)], content_type: &str) -> Option<f32> {
    let offered = MediaType::parse(media_type(content_type)).ok();
    let specificity = |range: &MediaType<'_>| match &offered {
        Some(offered) if range.essence() == *offered => Some(2),
        Some(offered) if range.ty == offered.ty && range.subty == _STAR => Some(1),
        _ => (range.ty == _STAR).then_some(0),
    };
    let matches =
        ranges.iter().filter_map(|(range, quality)| Some((specificity(range)?, *quality)));
    matches.max_by_key(|(specificity, _)| *specificity).map(|(_, quality)| quality)
}

/// Returns the offered type that the client prefers, or `None` if it accepts none. Without an
/// `Accept` header, returns the first.
pub fn best_match<'a>(headers: &HeaderMap, offered_types: &[&'a str]) -> Option<&'a str> {
    let ranges = parse_ranges(headers);
    if ranges.is_empty() {
        return offered_types.first().copied();
    }
    let mut best_match = None;
    for media_type in offered_types {
        let q_value = quality(&ranges, media_type).unwrap_or(0.0);
        if q_value > best_match.map_or(0.0, |(_, best_q_value)| best_q_value) {
            best_match = Some((*media_type, q_value));
        }
    }
    best_match.map(|(media_type, _)| media_type)
}

/// Returns true if the client explicitly excludes `media_type` with `q=0`.
///
/// A stored value has only one content type. A client that lists other types usually means the
/// format for siblings (`multipart/mixed`), so it still gets the value unless it excludes that
/// type, as RFC 9110 allows.
pub fn is_excluded(headers: &HeaderMap, media_type: &str) -> bool {
    // Fast path: a header without `;` cannot contain `q=0`.
    let has_parameters = |value: &HeaderValue| value.as_bytes().contains(&b';');
    headers.get_all(ACCEPT).iter().any(has_parameters)
        && quality(&parse_ranges(headers), media_type) == Some(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OFFERED_TYPES: [&str; 2] = ["application/json", "multipart/mixed"];

    fn headers(accept: &str) -> HeaderMap {
        HeaderMap::from_iter([(ACCEPT, HeaderValue::from_str(accept).unwrap())])
    }

    #[test]
    fn highest_q_value_wins_and_ties_go_to_first_offer() {
        for (accept, expected) in [
            ("*/*", Some("application/json")),
            ("", Some("application/json")),
            ("nonsense", Some("application/json")),
            ("multipart/mixed", Some("multipart/mixed")),
            ("Multipart/*", Some("multipart/mixed")),
            ("multipart/mixed, application/json", Some("application/json")),
            ("application/json;q=0.5, multipart/mixed", Some("multipart/mixed")),
            ("application/json;q=0, */*", Some("multipart/mixed")),
            ("multipart/mixed;q=0.3, */*;q=0.1", Some("multipart/mixed")),
            ("*/*;q=0", None),
            ("text/html", None),
            ("text/html, *; q=.2, */*; q=.2", Some("application/json")),
            (
                "multipart/mixed; boundary=\"a,b\"; q=0.1, application/json; Q=0.2",
                Some("application/json"),
            ),
            ("application/json; charset=utf-8", Some("application/json")),
            ("application/json;q=7, multipart/mixed;q=0.1", Some("multipart/mixed")),
        ] {
            assert_eq!(best_match(&headers(accept), &OFFERED_TYPES), expected, "{accept}");
        }
        assert_eq!(best_match(&HeaderMap::new(), &OFFERED_TYPES), Some("application/json"));
    }

    #[test]
    fn media_type_is_excluded_only_by_q_zero() {
        assert!(!is_excluded(&HeaderMap::new(), "text/plain"));
        assert!(!is_excluded(&headers("multipart/mixed"), "text/plain"));
        assert!(is_excluded(&headers("text/plain;q=0, */*"), "text/plain; charset=utf-8"));
        assert!(is_excluded(&headers("*/*;q=0"), "text/plain"));
        assert!(!is_excluded(&headers("*/*;q=0, text/*"), "text/plain"));
    }
}
